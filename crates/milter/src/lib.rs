//! A client of the milter protocol, versions 2 to 6, which mail filters such as rspamd, ClamAV's milter and OpenDKIM speak.
//!
//! [`filter`] is called once, at the end of content. It plays the whole SMTP session to each milter of a chain, over a connection of its
//! own, and gives the verdict and the changed message. [`Conversation`] is the protocol without sockets or clocks.
//!
//! SMTP has one reply at the end of content, so a milter that refuses one recipient refuses the message for all of them. Milters may
//! change header and body, but not the envelope, whose recipients were admitted and answered before.
//!
//! **Invariant:** a milter's changes apply all together or not at all. **Invariant:** nothing that a milter sends puts a bare CR or LF into
//! a message or a reply, or ends the header.

mod chain;
mod conversation;
pub mod limits;
mod macros;
mod message;
mod packet;
mod refusal;
mod types;

pub use chain::filter;
pub use conversation::{Conversation, Decision, Next};
pub use message::{Change, Message};
pub use types::{Address, ChainResult, Error, Milter, MilterRun, OnFailure, SessionInfo, Verdict};
