//! The development inbox: a bounded message store, its web pages, and Mailpit's API for tests.
//!
//! This crate is independent of the queue. The caller adds the messages that it receives as a next
//! hop.

mod api;
mod content;
mod error;
mod list_page;
mod message;
mod message_page;
mod search;
mod store;
mod summary;
mod tenants;

use std::sync::Arc;

use futures::future::BoxFuture;

pub use store::Inbox;
pub use summary::{Envelope, Summary};
pub use tenants::{TenantError, Tenants};

/// Renders the delivery timeline for the queue id in a message's topmost Received field.
pub type Timeline = Arc<dyn Fn(String) -> BoxFuture<'static, maud::Markup> + Send + Sync>;

/// Page settings supplied by the caller.
pub struct Options {
    /// A command that sends a message, shown while the inbox is empty.
    pub try_command: String,
    /// Fills a message's timeline tab.
    pub timeline: Timeline,
}

/// The state of every handler.
#[derive(Clone)]
struct App {
    inbox: Inbox,
    site: Arc<web::Site>,
    options: Arc<Options>,
}

/// Serves `/inbox`, `/inbox/...` and `/api/v1/...`. It has no fallback.
pub fn router(inbox: Inbox, site: web::Site, options: Options) -> axum::Router {
    let app = App {
        inbox,
        site: Arc::new(site),
        options: Arc::new(options),
    };
    let pages = list_page::routes().merge(message_page::routes());
    pages.merge(api::routes()).with_state(app)
}
