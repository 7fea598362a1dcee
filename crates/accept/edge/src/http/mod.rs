//! The HTTP server of an edge node. The formats are in the `api` crate, and messages take the same
//! path to the queue as those from SMTP.
//!
//! ```text
//! connection.rs, embedded.rs: where requests come from
//!    ▼
//! request.rs ─┬─► forwarded.rs, credentials.rs: who the client is
//!             ├─► send.rs ──► body.rs, waits.rs ──► the api crate ──► acceptance
//!             ├─► unsubscribe.rs ──► rpc::client, without a login
//!             └─► messages.rs, suppressions.rs ──► rpc::client, limited to the tenant
//! ```

mod body;
mod connection;
mod credentials;
mod embedded;
mod forwarded;
mod messages;
mod outcome;
mod request;
mod response;
mod send;
mod state;
mod suppressions;
mod tenant_queue;
mod unsubscribe;
mod waits;

pub(crate) use connection::{CONNECTION_REFUSED_RESPONSE, refuse_plain_http, serve_connection};
pub use embedded::HttpApi;
pub use response::ResponseBody;
pub(crate) use state::HttpState;
