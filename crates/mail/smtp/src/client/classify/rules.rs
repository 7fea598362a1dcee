//! The rules for classifying replies.

use message::Reason;

use super::phrases;
use super::{CodePattern, FailureScope, ReplyText, Rule, StatusPattern};
use crate::client::types::Stage;

/// Status codes that can indicate a sending policy, rather than an address, mailbox or content
/// problem.
pub(super) const POLICY: &[StatusPattern] = &[
    StatusPattern::Absent,
    StatusPattern::Subject(0),
    StatusPattern::Details(3, 0, 0),
    StatusPattern::Subject(4),
    StatusPattern::Subject(5),
    StatusPattern::Subject(7),
];

/// Status codes that can indicate a client block, including some meant for addresses and mailboxes.
const BLOCK_CODES: &[StatusPattern] = &[
    StatusPattern::Absent,
    StatusPattern::Subject(0),
    StatusPattern::Details(1, 0, 3),
    StatusPattern::Details(2, 0, 1),
    StatusPattern::Details(3, 0, 2),
    StatusPattern::Subject(4),
    StatusPattern::Subject(5),
    StatusPattern::Subject(7),
];

/// The stages of a mail transaction.
pub(super) const TRANSACTION: &[Stage] = &[
    Stage::Mail,
    Stage::Rcpt,
    Stage::Data,
    Stage::Body,
    Stage::FinalDot,
];

/// The stages before the host has seen any content.
const SESSION_OR_ENVELOPE: &[Stage] = &[
    Stage::Greeting,
    Stage::Hello,
    Stage::Mail,
    Stage::Rcpt,
    Stage::Data,
];

const ANY: Rule = Rule {
    stages: &[],
    codes: CodePattern::Any,
    enhanced: &[],
    phrases: &[],
    and_phrases: &[],
    declared_only: false,
    scope: FailureScope::Message,
    reason: None,
    explanation: "",
};

/// Base for the rules that detect a block of this relay's IP address.
const BLOCK: Rule = Rule {
    enhanced: BLOCK_CODES,
    scope: FailureScope::Setup,
    reason: Some(Reason::Reputation),
    ..ANY
};

/// Base for the rules that detect a rejection of this relay's account with a smart host.
const ACCOUNT: Rule = Rule {
    declared_only: true,
    scope: FailureScope::Setup,
    ..ANY
};

/// The classification rules. The first match wins.
pub(super) const RULES: &[Rule] = &[
    Rule {
        codes: CodePattern::These(&[421]),
        scope: FailureScope::Session,
        explanation: "the host closes the connection (RFC 5321 section 3.8)",
        ..ANY
    },
    Rule {
        stages: &[Stage::Auth],
        codes: CodePattern::Permanent,
        scope: FailureScope::Setup,
        explanation: "the host refuses the login that is declared for it",
        ..ANY
    },
    Rule {
        stages: &[Stage::Auth],
        scope: FailureScope::Session,
        explanation: "the host cannot check the login now (RFC 4954 section 6)",
        ..ANY
    },
    Rule {
        stages: &[Stage::Mail, Stage::Rcpt],
        phrases: &[
            "too many connections",
            "too many concurrent",
            "too many simultaneous",
            "too many sessions",
            "concurrent connections",
            "simultaneous connections",
            "connection limit",
        ],
        scope: FailureScope::Session,
        explanation: "this connection is one too many, and others of this relay may deliver",
        ..ANY
    },
    Rule {
        stages: TRANSACTION,
        phrases: &["sender thread limit", "concurrent connections limit"],
        scope: FailureScope::Session,
        explanation: "the same at Exchange Online, which says it after the message too",
        ..ANY
    },
    Rule {
        stages: TRANSACTION,
        phrases: phrases::UNKNOWN_USER,
        explanation: "about the recipient, whatever else it says",
        ..ANY
    },
    Rule {
        codes: CodePattern::These(&[535]),
        scope: FailureScope::Setup,
        explanation: "the host wants a password, or another one (RFC 4954 section 6)",
        ..ANY
    },
    Rule {
        stages: TRANSACTION,
        enhanced: &[
            StatusPattern::Details(7, 20, 24),
            StatusPattern::Details(7, 26, 27),
            StatusPattern::Details(7, 29, 29),
            StatusPattern::Details(7, 100, 199),
        ],
        reason: Some(Reason::Policy),
        explanation: "the sender's domain is not authenticated, or the recipient takes mail from some senders only",
        ..ANY
    },
    Rule {
        stages: TRANSACTION,
        phrases: &["spf", "dkim", "dmarc", "sender policy framework"],
        reason: Some(Reason::Policy),
        explanation: "the sender's domain is not authenticated",
        ..ANY
    },
    Rule {
        enhanced: &[StatusPattern::Details(7, 25, 25)],
        scope: FailureScope::Setup,
        explanation: "the address that this relay sends from has no name in the DNS, or not the right one",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        phrases: phrases::REVERSE_DNS,
        scope: FailureScope::Setup,
        explanation: "the same in words",
        ..ANY
    },
    Rule {
        enhanced: &[
            StatusPattern::Details(7, 507, 508),
            StatusPattern::Details(7, 510, 511),
            StatusPattern::Details(7, 513, 513),
            StatusPattern::Details(7, 606, 649),
            StatusPattern::Details(7, 708, 708),
        ],
        explanation: "Microsoft blocks or throttles the relay's IP address, or refuses IPv6",
        ..BLOCK
    },
    Rule {
        enhanced: &[
            StatusPattern::Details(1, 90, 90),
            StatusPattern::Details(7, 232, 236),
            StatusPattern::Details(7, 501, 503),
            StatusPattern::Details(7, 700, 702),
            StatusPattern::Details(7, 704, 750),
        ],
        explanation: "Exchange Online limits or blocks the relay's mailbox, connector or organisation",
        ..ACCOUNT
    },
    Rule {
        enhanced: &[StatusPattern::Details(1, 8, 8)],
        phrases: &["access denied", "outbound sender"],
        explanation: "the same; other servers use this code for a sender whose domain does not exist",
        ..ACCOUNT
    },
    Rule {
        stages: &[Stage::Body, Stage::FinalDot],
        phrases: phrases::BAD_CONTENT,
        reason: Some(Reason::Content),
        explanation: "the content is refused, or a link in it is on a block list",
        ..ANY
    },
    Rule {
        phrases: phrases::OUR_HOST,
        and_phrases: phrases::REJECTED,
        explanation: "the relay's IP address is blocked",
        ..BLOCK
    },
    Rule {
        phrases: &["ip"],
        and_phrases: phrases::BLOCKED,
        explanation: "the same",
        ..BLOCK
    },
    Rule {
        stages: SESSION_OR_ENVELOPE,
        phrases: &[ReplyText::IP],
        and_phrases: phrases::BLOCKED,
        explanation: "the same; after the end of the message such words may be about its content",
        ..BLOCK
    },
    Rule {
        stages: SESSION_OR_ENVELOPE,
        phrases: phrases::FROM_OUR_ADDRESS,
        and_phrases: phrases::REJECTED,
        explanation: "the same",
        ..BLOCK
    },
    Rule {
        phrases: phrases::BLOCK_STATEMENTS,
        explanation: "the same, in words that cannot be about the content",
        ..BLOCK
    },
    Rule {
        phrases: phrases::OUTLOOK_BLOCK,
        explanation: "the same at Outlook.com",
        ..BLOCK
    },
    Rule {
        codes: CodePattern::Permanent,
        phrases: &[ReplyText::IP, "ip", "your server", "your host"],
        and_phrases: phrases::THROTTLED,
        explanation: "the relay's IP address is throttled, although the code is permanent",
        ..BLOCK
    },
    Rule {
        stages: SESSION_OR_ENVELOPE,
        phrases: phrases::SENDER_DOMAIN,
        and_phrases: phrases::BLOCK_LISTED,
        reason: Some(Reason::Reputation),
        explanation: "the sender's domain is on a block list",
        ..ANY
    },
    Rule {
        stages: SESSION_OR_ENVELOPE,
        phrases: phrases::BLOCKED_WITHOUT_ADDRESS,
        explanation: "the relay's IP address is blocked, and the reply does not name it",
        ..BLOCK
    },
    Rule {
        stages: SESSION_OR_ENVELOPE,
        phrases: phrases::BLOCK_LISTS,
        explanation: "the same: the reply only names a block list",
        ..BLOCK
    },
    Rule {
        stages: &[Stage::Greeting],
        scope: FailureScope::Session,
        explanation: "the host was not asked about any mail; other hosts of the domain are",
        ..ANY
    },
    Rule {
        stages: &[Stage::Hello],
        codes: CodePattern::Permanent,
        scope: FailureScope::Setup,
        explanation: "the name that this relay gives itself is refused, with EHLO and with HELO",
        ..ANY
    },
    Rule {
        stages: &[Stage::Hello, Stage::StartTls, Stage::Idle, Stage::Quit],
        scope: FailureScope::Session,
        explanation: "no mail was on its way",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        phrases: phrases::ACCOUNT_LIMIT,
        explanation: "this relay's account with a declared server is used up, or lacks a right",
        ..ACCOUNT
    },
    Rule {
        phrases: &[
            "submission quota",
            "submissionquotaexceededexception",
            "storedrv submission exception quotaexceededexception",
            "sender throttled",
        ],
        explanation: "the same at Exchange Online, with codes that speak of a mailbox: it is the sender's",
        ..ACCOUNT
    },
    Rule {
        stages: TRANSACTION,
        codes: CodePattern::Permanent,
        enhanced: POLICY,
        phrases: &[
            "rate limit exceeded",
            "ratelimit exceeded",
            "rate limited",
            "frequency limited",
        ],
        explanation: "the relay is throttled, and the reply does not name its IP address",
        ..BLOCK
    },
    Rule {
        stages: &[Stage::Rcpt],
        phrases: &[
            "too many recipients",
            "too many rcpt",
            "too many rcpts",
            "recipient limit",
        ],
        scope: FailureScope::Session,
        reason: Some(Reason::Policy),
        explanation: "too many recipients for one transaction: the others follow in the next one",
        ..ANY
    },
    Rule {
        stages: &[Stage::Rcpt],
        codes: CodePattern::These(&[552]),
        phrases: phrases::MAILBOX_OR_SIZE,
        explanation: "the mailbox is full or the message is too large, which 552 can also mean",
        ..ANY
    },
    Rule {
        stages: &[Stage::Rcpt],
        codes: CodePattern::These(&[552]),
        enhanced: &[StatusPattern::Absent, StatusPattern::Subject(5)],
        scope: FailureScope::Session,
        reason: Some(Reason::Policy),
        explanation: "otherwise 552 means too many recipients (RFC 5321 section 4.5.3.1.10)",
        ..ANY
    },
    Rule {
        stages: &[Stage::Rcpt],
        enhanced: &[StatusPattern::Details(5, 3, 3)],
        scope: FailureScope::Session,
        reason: Some(Reason::Policy),
        explanation: "the same, whatever the code (RFC 3463 section 3.6)",
        ..ANY
    },
    Rule {
        codes: CodePattern::These(&[530, 534, 538]),
        enhanced: POLICY,
        scope: FailureScope::Setup,
        explanation: "the host wants a password or TLS first (RFC 4954 section 6, RFC 3207 section 4)",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        phrases: &[
            "starttls",
            "tls required",
            "tls is required",
            "requires tls",
            "must use tls",
            "encryption required",
            "encryption is required",
            "encryption needed",
            "must use ssl",
            "secure connection",
        ],
        scope: FailureScope::Setup,
        explanation: "the host wants TLS first, and says so with another code",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        phrases: &["helo", "ehlo"],
        scope: FailureScope::Setup,
        explanation: "the name that this relay gives itself is refused; many hosts say so only after RCPT",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        phrases: phrases::LOGIN_REQUIRED,
        declared_only: true,
        scope: FailureScope::Setup,
        explanation: "a declared server wants a password; a recipient's own says so of lists that take mail from members only",
        ..ANY
    },
    Rule {
        stages: &[Stage::Mail, Stage::Rcpt, Stage::Data],
        enhanced: POLICY,
        phrases: &["relay", "relays", "relaying", "relayed", "rcpthosts"],
        declared_only: true,
        scope: FailureScope::Setup,
        explanation: "a declared server does not relay for this one",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        phrases: &[
            "relay denied",
            "relaying denied",
            "relay access denied",
            "relay not permitted",
            "relaying not permitted",
            "relay not allowed",
            "relaying not allowed",
            "unable to relay",
        ],
        declared_only: true,
        scope: FailureScope::Setup,
        explanation: "the same, said of the whole message",
        ..ANY
    },
    Rule {
        explanation: "a verdict: 5yz returns the mail, after 4yz it waits",
        ..ANY
    },
];
