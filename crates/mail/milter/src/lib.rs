//! A client for the milter protocol, versions 2 to 6, used by mail filters such as rspamd,
//! clamav-milter and OpenDKIM.
//!
//! A [`MilterChain`] follows one mail transaction, with one connection to each milter. It asks the
//! milters about the sender, about each recipient as it arrives, and about the complete content.
//! [`MilterConversation`] implements the protocol without I/O.
//!
//! **Invariant:** a milter's changes apply atomically.
//!
//! **Invariant:** a milter cannot put a bare CR or LF into a message or reply, or end the header
//! early.
//!
//! **Invariant:** a client that pauses cannot make a milter fail. If a connection is lost while it
//! waits for the client, the transaction is replayed on a new one.

mod chain;
mod connection;
mod conversation;
mod envelope;
mod idle;
pub mod limits;
mod macros;
mod message;
mod packet;
mod sanitize;
mod session;
mod types;

pub use chain::MilterChain;
pub use conversation::{
    ConversationState, MilterConversation, MilterDecision, NextIoAction, Stage,
};
pub use envelope::EnvelopeChange;
pub use idle::IdleConnections;
pub use message::{Message, MessageChange};
pub use types::{
    Address, ChainResult, Error, FailurePolicy, MilterConfig, MilterRefusal, MilterRun,
    SessionInfo, Verdict,
};
