//! Classes of delivery failure.

/// Why a recipient was rejected. The discriminants are part of the storage and wire formats, where
/// 0 means none.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Reason {
    /// The host does not know the recipient.
    UnknownRecipient = 1,
    /// The domain does not exist, or takes no mail.
    UnknownDomain = 2,
    /// The mailbox is full or disabled.
    Mailbox = 3,
    /// The message is too large, malformed, or classified as spam.
    Content = 4,
    /// The sender is not authenticated or not allowed.
    Policy = 5,
    /// The relay's address is blocked.
    Reputation = 6,
    /// The relay's login, name or TLS settings were refused.
    Setup = 7,
    /// No session with the host was possible.
    Connection = 8,
    /// The failure fits no other class.
    Other = 9,
}

crate::named_enum! {
    Reason, "a reason class",
    UnknownRecipient => "unknown_recipient",
    UnknownDomain => "unknown_domain",
    Mailbox => "mailbox",
    Content => "content",
    Policy => "policy",
    Reputation => "reputation",
    Setup => "setup",
    Connection => "connection",
    Other => "other",
}
