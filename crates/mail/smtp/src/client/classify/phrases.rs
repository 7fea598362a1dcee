//! Phrase lists for the reply classification rules, in lower case and without punctuation.

/// Phrases that indicate that the recipient does not exist.
pub(super) const UNKNOWN_USER_PHRASES: &[&str] = &[
    "user unknown",
    "unknown user",
    "unknown recipient",
    "recipient unknown",
    "no such user",
    "no such recipient",
    "no such mailbox",
    "no mailbox",
    "invalid recipient",
    "mailbox not found",
    "recipient not found",
    "mailbox does not exist",
    "recipient does not exist",
    "recipient address does not exist",
    "tried to reach does not exist",
    "mailbox doesn't exist",
    "unknown mailbox",
    "not listed in domino directory",
];

/// Phrases that indicate that a 552 reply is about a full mailbox or the message size, rather than
/// too many recipients.
pub(super) const MAILBOX_FULL_OR_SIZE_PHRASES: &[&str] = &[
    "mailbox",
    "inbox",
    "disk",
    "full",
    "quota",
    "overquota",
    "storage",
    "space",
    "too large",
    "too big",
    "size",
];

/// Phrases that indicate that the reverse DNS name of this relay's IP address is missing or wrong.
pub(super) const BAD_REVERSE_DNS_PHRASES: &[&str] = &[
    "ptr",
    "rdns",
    "reverse dns",
    "reverse lookup",
    "reverse hostname",
    "reverse host name",
    "find your hostname",
    "ip name lookup failed",
    "reverse resolution",
    "pointer record",
    "reverse name",
    "must resolve",
];

/// Phrases with which a server refers to the connecting host, which is this relay.
pub(super) const CLIENT_HOST_PHRASES: &[&str] = &[
    "client host",
    "your ip",
    "your host",
    "your server",
    "your mail server",
    "your network",
    "sending ip",
    "sending mta",
    "sending mta's",
    "ip you're using",
    "sender host",
    "this ip",
    "sender ip",
    "source ip",
    "client ip",
    "connecting ip",
    "host network",
    "ip range",
];

/// Phrases that refer to the relay by IP address. 192.0.2.1 is the placeholder for any address.
pub(super) const FROM_CLIENT_IP_PHRASES: &[&str] = &[
    "messages from 192.0.2.1",
    "mail from 192.0.2.1",
    "email from 192.0.2.1",
    "connection from 192.0.2.1",
    "connections from 192.0.2.1",
    "access from 192.0.2.1",
];

/// General words of rejection. They indicate an IP block only if the reply also has a phrase that
/// refers to this relay.
pub(super) const GENERIC_REJECTION_PHRASES: &[&str] = &[
    "rejected",
    "refused",
    "denied",
    "blocked",
    "block list",
    "blocklist",
    "blocklisted",
    "black list",
    "black listed",
    "blacklist",
    "blacklisted",
    "listed",
    "banned",
    "reputation",
    "not allowed",
    "not authorized",
    "not accepted",
    "not permitted",
];

/// Words that indicate an IP block if the reply also mentions an IP address.
pub(super) const IP_BLOCK_HINT_PHRASES: &[&str] = &[
    "refused",
    "blocked",
    "block list",
    "blocklist",
    "blocklisted",
    "black list",
    "black listed",
    "blacklist",
    "blacklisted",
    "listed",
    "banned",
    "reputation",
    "unauthorized",
    "listing",
    "rbl",
    "dnsbl",
    "dnsbls",
    "spamhaus",
    "spamhaus's",
    "dynamic",
    "not accepted",
    "spamcop",
    "denylist",
    "denylisted",
    "deny list",
    "delist",
    "delisting",
];

/// Phrases that indicate an IP block even if the reply does not mention this relay or its address.
pub(super) const BLOCKED_WITHOUT_ADDRESS: &[&str] = &[
    "blocked see",
    "your access to",
    "service refused",
    "dynamic ip",
    "dynamic ip's",
    "dynamic address",
    "dynamic addresses",
    "dynamic dialup",
    "host rejected",
    "send from this server",
    "poor reputation",
    "bad reputation",
];

/// Names of IP block lists. They also match as labels of a host name in the reply.
pub(super) const BLOCK_LIST_NAMES: &[&str] = &[
    "dnsbl",
    "rbl",
    "spamhaus",
    "spamcop",
    "sorbs",
    "abuseat",
    "barracudacentral",
    "uceprotect",
    "spamrats",
    "mailspike",
    "senderscore",
    "cloudmark",
];

/// Phrases that indicate an IP block so clearly that they also count in the reply to the message
/// content.
pub(super) const EXPLICIT_IP_BLOCK_PHRASES: &[&str] = &[
    "192.0.2.1 listed",
    "192.0.2.1 is listed",
    "192.0.2.1 blacklisted",
    "192.0.2.1 is blacklisted",
    "192.0.2.1 is blocked",
    "192.0.2.1 has been blocked",
    "192.0.2.1 blocked using",
    "192.0.2.1 is rejected",
    "192.0.2.1 will be permanently deferred",
    "ip is rejected",
    "helo command blocked using",
    "connection denied",
    "connection rejected",
    "connection is not being accepted",
];

/// Outlook.com's wording and error codes for a blocked or throttled IP address.
pub(super) const OUTLOOK_IP_BLOCK_PHRASES: &[&str] = &[
    "192.0.2.1 weren't sent",
    "sc 002",
    "sc 003",
    "sc 004",
    "dy 001",
    "dy 002",
    "ou 001",
    "rp 001",
    "rp 002",
    "rp 003",
];

/// Phrases that indicate that the client is being rate limited.
pub(super) const RATE_LIMIT_PHRASES: &[&str] = &[
    "frequency limited",
    "rate limit",
    "rate limits",
    "rate limited",
    "ratelimit",
    "rate exceeded",
    "throttled",
    "throttling",
    "too many messages",
    "too many emails",
    "too many mails",
    "too much mail",
    "too fast",
    "too quickly",
    "message limit",
    "hourly limit",
    "daily limit",
    "too many spams",
    "too much spam",
    "too many errors",
    "unexpected volume",
    "user complaints",
];

/// Phrases that indicate a rejection because of a link or other content in the message.
pub(super) const CONTENT_REJECTION_PHRASES: &[&str] = &[
    "uribl",
    "surbl",
    "url in message",
    "url in the message",
    "contains a url",
    "contains url",
    "contains a link",
    "blacklisted url",
    "blocked url",
    "virus found",
    "virus detected",
    "contains a virus",
    "content denied",
    "content rejected",
];

/// Phrases with which a server refers to the sender's domain.
pub(super) const SENDER_DOMAIN_PHRASES: &[&str] = &[
    "dbl",
    "rhsbl",
    "your domain",
    "sender domain",
    "sending domain",
    "from domain",
    "mailfrom domain",
    "sender address",
];

/// Phrases that indicate a block list entry.
pub(super) const BLOCK_LISTED_PHRASES: &[&str] = &[
    "listed",
    "blacklisted",
    "blocklisted",
    "blocked using",
    "blocked see",
    "reputation",
    "spamhaus",
    "rbl",
    "dnsbl",
];

/// Phrases that indicate that the server requires authentication.
pub(super) const LOGIN_REQUIRED_PHRASES: &[&str] = &[
    "authentication required",
    "authentication is required",
    "authentication needed",
    "authentication failed",
    "requires authentication",
    "need authentication",
    "must authenticate",
    "must be authenticated",
    "authenticate first",
    "auth first",
    "not authenticated",
    "not logged in",
    "invalid credentials",
    "need to authenticate",
    "authenticate before",
    "please authenticate",
    "unauthenticated",
    "smtp authentication",
    "auth required",
    "auth is required",
    "auth command",
    "authorization required",
    "security level",
];

/// Phrases that indicate that this relay's account with a smart host has used up its quota or lacks
/// a permission.
pub(super) const ACCOUNT_LIMIT_PHRASES: &[&str] = &[
    "sending quota",
    "sending limit",
    "sending limits",
    "messaging limits",
    "credits exceeded",
    "message quota",
    "your account",
    "smtp account",
    "sending suspended",
    "sending paused",
    "tenant has exceeded",
    "free accounts",
    "relay limit",
    "sending rate",
    "daily sending",
    "recipients per day",
    "not authorized to perform",
];
