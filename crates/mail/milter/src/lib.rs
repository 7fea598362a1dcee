//! A client for the milter protocol, versions 2 to 6, used by mail filters such as rspamd,
//! clamav-milter and OpenDKIM.
//!
//! [`run_milter_chain`] is called once, at the end of content. It replays the SMTP session to each
//! milter in a chain over a separate connection, and returns the verdict and the modified message.
//! [`MilterConversation`] implements the protocol without I/O.
//!
//! SMTP has only one reply at the end of content, so rejecting one recipient rejects the message
//! for all. Milters may change the header and body, but not the envelope, whose recipients were
//! already accepted.
//!
//! **Invariant:** a milter's changes apply atomically.
//!
//! **Invariant:** a milter cannot put a bare CR or LF into a message or reply, or end the header
//! early.

mod chain;
mod conversation;
pub mod limits;
mod macros;
mod message;
mod packet;
mod sanitize;
mod types;

pub use chain::run_milter_chain;
pub use conversation::{MilterConversation, MilterDecision, NextIoAction};
pub use message::{Message, MessageChange};
pub use types::{
    Address, ChainResult, Error, FailurePolicy, MilterConfig, MilterRun, SessionInfo, Verdict,
};
