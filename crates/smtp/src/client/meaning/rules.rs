//! The table itself, and its rows as the documentation shows them.

use std::fmt;

use events::Reason;

use super::{About, Codes, ReplyText, Rule, Status};
use crate::client::types::Stage;

/// What speaks of rules about who may send, not of an address, a mailbox or content.
const POLICY: &[Status] = &[
    Status::Absent,
    Status::Subject(0),
    Status::Details(3, 0, 0),
    Status::Subject(4),
    Status::Subject(5),
    Status::Subject(7),
];

/// What a reply can be about mail at.
const TRANSACTION: &[Stage] = &[
    Stage::Mail,
    Stage::Rcpt,
    Stage::Data,
    Stage::Body,
    Stage::FinalDot,
];

/// Before the host has seen any content.
const SESSION_OR_ENVELOPE: &[Stage] = &[
    Stage::Greeting,
    Stage::Hello,
    Stage::Mail,
    Stage::Rcpt,
    Stage::Data,
];

const ANY: Rule = Rule {
    stages: &[],
    codes: Codes::Any,
    enhanced: &[],
    says: &[],
    and_says: &[],
    declared_only: false,
    about: About::Message,
    reason: None,
    why: "",
};

/// The first row that fits counts.
pub(super) const RULES: &[Rule] = &[
    Rule {
        codes: Codes::These(&[421]),
        about: About::Session,
        why: "the host closes the connection (RFC 5321 section 3.8)",
        ..ANY
    },
    Rule {
        stages: &[Stage::Auth],
        codes: Codes::Permanent,
        about: About::Setup,
        why: "the host refuses the login that is declared for it",
        ..ANY
    },
    Rule {
        stages: &[Stage::Auth],
        about: About::Session,
        why: "the host cannot check the login now (RFC 4954 section 6)",
        ..ANY
    },
    Rule {
        stages: &[Stage::Mail, Stage::Rcpt],
        says: &[
            "too many connections",
            "too many concurrent",
            "too many simultaneous",
            "too many sessions",
            "concurrent connections",
            "simultaneous connections",
            "connection limit",
        ],
        about: About::Session,
        why: "this connection is one too many, and others of this relay may deliver",
        ..ANY
    },
    Rule {
        stages: TRANSACTION,
        says: &["sender thread limit", "concurrent connections limit"],
        about: About::Session,
        why: "the same at Exchange Online, which says it after the message too",
        ..ANY
    },
    Rule {
        stages: TRANSACTION,
        says: &[
            "user unknown",
            "unknown user",
            "unknown recipient",
            "recipient unknown",
            "no such user",
            "no such recipient",
            "no such mailbox",
            "no mailbox",
            "invalid recipient",
        ],
        reason: Some(Reason::UnknownRecipient),
        why: "about the recipient, whatever else it says",
        ..ANY
    },
    Rule {
        codes: Codes::These(&[535]),
        about: About::Setup,
        why: "the host wants a password, or another one (RFC 4954 section 6)",
        ..ANY
    },
    Rule {
        stages: TRANSACTION,
        enhanced: &[
            Status::Details(7, 20, 24),
            Status::Details(7, 26, 27),
            Status::Details(7, 29, 29),
            Status::Details(7, 100, 199),
        ],
        reason: Some(Reason::Policy),
        why: "the sender's domain is not authenticated, or the recipient takes mail from some senders only",
        ..ANY
    },
    Rule {
        stages: TRANSACTION,
        says: &["spf", "dkim", "dmarc"],
        reason: Some(Reason::Policy),
        why: "the sender's domain is not authenticated",
        ..ANY
    },
    Rule {
        enhanced: &[Status::Details(7, 25, 25)],
        about: About::Setup,
        why: "the address that this relay sends from has no name in the DNS, or not the right one",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        says: &[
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
        ],
        about: About::Setup,
        why: "the same in words",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        says: &[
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
        ],
        and_says: &[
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
        ],
        about: About::Setup,
        reason: Some(Reason::Reputation),
        why: "the address that this relay sends from is blocked",
        ..ANY
    },
    Rule {
        stages: SESSION_OR_ENVELOPE,
        enhanced: POLICY,
        says: &[ReplyText::IP, "ip"],
        and_says: &[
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
        ],
        about: About::Setup,
        reason: Some(Reason::Reputation),
        why: "the same; after the end of the message such words may be about its content",
        ..ANY
    },
    Rule {
        stages: SESSION_OR_ENVELOPE,
        enhanced: POLICY,
        says: &[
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
        ],
        about: About::Setup,
        reason: Some(Reason::Reputation),
        why: "the same, and the address is not named",
        ..ANY
    },
    Rule {
        stages: &[Stage::Greeting],
        about: About::Session,
        why: "the host was not asked about any mail; other hosts of the domain are",
        ..ANY
    },
    Rule {
        stages: &[Stage::Hello],
        codes: Codes::Permanent,
        about: About::Setup,
        why: "the name that this relay gives itself is refused, with EHLO and with HELO",
        ..ANY
    },
    Rule {
        stages: &[Stage::Hello, Stage::StartTls, Stage::Idle, Stage::Quit],
        about: About::Session,
        why: "no mail was on its way",
        ..ANY
    },
    Rule {
        stages: &[Stage::Rcpt],
        codes: Codes::These(&[552]),
        enhanced: &[Status::Absent, Status::Subject(5)],
        about: About::Session,
        reason: Some(Reason::Policy),
        why: "too many recipients for one transaction: the others follow in the next one (RFC 5321 section 4.5.3.1.10)",
        ..ANY
    },
    Rule {
        stages: &[Stage::Rcpt],
        enhanced: &[Status::Details(5, 3, 3)],
        about: About::Session,
        reason: Some(Reason::Policy),
        why: "the same, whatever the code (RFC 3463 section 3.6)",
        ..ANY
    },
    Rule {
        stages: &[Stage::Rcpt],
        says: &[
            "too many recipients",
            "too many rcpt",
            "too many rcpts",
            "recipient limit",
        ],
        about: About::Session,
        reason: Some(Reason::Policy),
        why: "the same in words",
        ..ANY
    },
    Rule {
        codes: Codes::These(&[530, 534, 538]),
        enhanced: POLICY,
        about: About::Setup,
        why: "the host wants a password or TLS first (RFC 4954 section 6, RFC 3207 section 4)",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        says: &[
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
        about: About::Setup,
        why: "the host wants TLS first, and says so with another code",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        says: &["helo", "ehlo"],
        about: About::Setup,
        why: "the name that this relay gives itself is refused; many hosts say so only after RCPT",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        says: &[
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
        ],
        declared_only: true,
        about: About::Setup,
        why: "a declared server wants a password; a recipient's own says so of lists that take mail from members only",
        ..ANY
    },
    Rule {
        stages: &[Stage::Mail, Stage::Rcpt, Stage::Data],
        enhanced: POLICY,
        says: &["relay", "relays", "relaying", "relayed", "rcpthosts"],
        declared_only: true,
        about: About::Setup,
        why: "a declared server does not relay for this one",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        says: &[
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
        about: About::Setup,
        why: "the same, said of the whole message",
        ..ANY
    },
    Rule {
        enhanced: POLICY,
        says: &[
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
        ],
        declared_only: true,
        about: About::Setup,
        why: "this relay's account with a declared server is used up, or lacks a right",
        ..ANY
    },
    Rule {
        says: &[
            "submission quota",
            "submissionquotaexceededexception",
            "storedrv submission exception quotaexceededexception",
            "sender throttled",
        ],
        declared_only: true,
        about: About::Setup,
        why: "the same at Exchange Online, with codes that speak of a mailbox: it is the sender's",
        ..ANY
    },
    Rule {
        why: "a verdict: 5yz returns the mail, after 4yz it waits",
        ..ANY
    },
];

/// The row as it stands in the documentation.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |texts: Vec<String>| match texts.is_empty() {
            true => "any".to_owned(),
            false => texts.join(", "),
        };
        let stage = |stage: &Stage| match stage {
            Stage::Greeting => "greeting".to_owned(),
            Stage::Hello => "EHLO, HELO".to_owned(),
            Stage::Idle => "between messages".to_owned(),
            other => format!("{other:?}").to_uppercase(),
        };
        let stages = match self.stages == TRANSACTION {
            true => "MAIL or later".to_owned(),
            false => list(self.stages.iter().map(stage).collect()),
        };
        let codes = match self.codes {
            Codes::Any => "4yz, 5yz".to_owned(),
            Codes::Permanent => "5yz".to_owned(),
            Codes::These(codes) => list(codes.iter().map(u16::to_string).collect()),
        };
        let status = |status: &Status| match status {
            Status::Absent => "none".to_owned(),
            Status::Subject(subject) => format!("X.{subject}.Y"),
            Status::Details(subject, from, to) if from == to => format!("X.{subject}.{from}"),
            Status::Details(subject, from, to) => format!("X.{subject}.{from} to {to}"),
        };
        let enhanced = match self.enhanced == POLICY {
            true => "policy".to_owned(),
            false => list(self.enhanced.iter().map(status).collect()),
        };
        let phrases = |phrases: &[&str]| list(phrases.iter().map(|p| format!("“{p}”")).collect());
        let mut says = phrases(self.says);
        if !self.and_says.is_empty() {
            says += &format!(" **and** {}", phrases(self.and_says));
        }
        let hop = if self.declared_only {
            "declared"
        } else {
            "any"
        };
        let about = match self.about {
            About::Message => "the message",
            About::Session => "the session",
            About::Setup => "our set-up",
        };
        write!(
            f,
            "| {stages} | {codes} | {enhanced} | {says} | {hop} | **{about}** | {} |",
            self.why
        )
    }
}
