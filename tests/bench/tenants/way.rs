//! The ways to submit mail, and the bytes that a client writes for each.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::ValueEnum;
use harness::http::{FORM, Request};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::relay::Tenant;

/// The size of ordinary mail, in bytes.
pub const ORDINARY_BYTES: usize = 10 << 10;
/// Nearly the latest send time that the relay allows.
const SEND_DELAY: SignedDuration = SignedDuration::from_hours(29 * 24);
const LINE: &str = "The quick brown fox jumps over the lazy dog, again and again and again.\r\n";

/// A protocol or API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Way {
    Smtp,
    Json,
    Raw,
    Ses,
    SesV1,
    Resend,
    Sendgrid,
}

/// What one request submits.
#[derive(Clone, Debug)]
pub struct Mail {
    /// More than one needs an API with batches.
    pub messages: usize,
    /// The recipients of each message.
    pub recipients: Vec<String>,
    /// The size of each message's text.
    pub bytes: usize,
    /// The size of the metadata, which only [`Way::Json`] sends.
    pub metadata_bytes: usize,
    pub is_scheduled: bool,
}

/// A request, encoded once so that repeating it takes little CPU time from the relay.
pub struct Submission {
    pub mail: Mail,
    /// The HTTP header, or the SMTP commands up to DATA.
    pub head: String,
    pub body: String,
}

impl Mail {
    /// Returns one ordinary message to one recipient.
    pub fn to(recipient: String) -> Mail {
        Mail {
            messages: 1,
            recipients: vec![recipient],
            bytes: ORDINARY_BYTES,
            metadata_bytes: 0,
            is_scheduled: false,
        }
    }

    /// Returns one ordinary message to this many recipients.
    pub fn to_many(count: usize) -> Mail {
        Mail {
            recipients: (0..count).map(|n| format!("r{n}@else.test")).collect(),
            ..Mail::to(String::new())
        }
    }
}

impl Way {
    /// Returns the most messages, and recipients of each, that fit one request.
    pub fn largest_request(self) -> (usize, usize) {
        match self {
            Way::Json | Way::Resend => (100, 100),
            Way::Sendgrid => (1000, 10),
            Way::Smtp | Way::Raw | Way::Ses | Way::SesV1 => (1, 1000),
        }
    }

    /// Encodes `mail` from `tenant`.
    pub fn encode(self, tenant: &Tenant, mail: Mail) -> Submission {
        let (from, to) = (&tenant.sender, &mail.recipients);
        let text = LINE.repeat(mail.bytes / LINE.len());
        let send_at = mail.is_scheduled.then(|| Timestamp::now() + SEND_DELAY);
        let mime = || {
            let time = send_at.map(|at| format!("X-Postroad-Send-At: {at}\r\n"));
            let time = time.unwrap_or_default();
            format!("From: {from}\r\nSubject: hello\r\n{time}\r\n{text}")
        };
        let fields = |time_field: &str| {
            let mut message = json!({"from": from, "to": to, "subject": "hello", "text": text});
            if let Some(at) = send_at {
                message[time_field] = json!(at.to_string());
            }
            if self == Way::Json && mail.metadata_bytes > 0 {
                message["metadata"] = json!({"cart": "x".repeat(mail.metadata_bytes)});
            }
            message
        };
        let batch = |message: Value| Value::from(vec![message; mail.messages]);
        let request = match self {
            Way::Smtp => {
                let recipients: String =
                    to.iter().map(|it| format!("RCPT TO:<{it}>\r\n")).collect();
                let body = mime() + ".\r\n";
                let size = body.len();
                let head = format!("MAIL FROM:<{from}> SIZE={size}\r\n{recipients}DATA\r\n");
                return Submission { mail, head, body };
            }
            Way::Json if mail.messages > 1 => Request::post_json(
                "/v1/messages/batch",
                &json!({"messages": batch(fields("send_at"))}),
            ),
            Way::Json => Request::post_json("/v1/messages", &fields("send_at")),
            Way::Raw => {
                let target = format!("/v1/messages/raw?to={}", to.join("&to="));
                Request::post(&target, "message/rfc822", mime())
            }
            Way::Ses => Request::post_json(
                "/v2/email/outbound-emails",
                &json!({
                    "Destination": {"ToAddresses": to},
                    "Content": {"Raw": {"Data": BASE64_STANDARD.encode(mime())}},
                }),
            ),
            Way::SesV1 => {
                let mut form = form_urlencoded::Serializer::new(String::new());
                form.extend_pairs([
                    ("Version", "2010-12-01"),
                    ("Action", "SendRawEmail"),
                    ("RawMessage.Data", &BASE64_STANDARD.encode(mime())),
                ]);
                for (number, address) in (1..).zip(to) {
                    form.append_pair(&format!("Destinations.member.{number}"), address);
                }
                Request::post("/", FORM, form.finish())
            }
            Way::Resend if mail.messages > 1 => {
                Request::post_json("/emails/batch", &batch(fields("scheduled_at")))
            }
            Way::Resend => Request::post_json("/emails", &fields("scheduled_at")),
            Way::Sendgrid => {
                let to = Value::from_iter(to.iter().map(|it| json!({"email": it})));
                let mut request = json!({
                    "from": {"email": from},
                    "subject": "hello",
                    "content": [{"type": "text/plain", "value": text}],
                    "personalizations": batch(json!({"to": to})),
                });
                if let Some(at) = send_at {
                    request["send_at"] = json!(at.as_second());
                }
                Request::post_json("/v3/mail/send", &request)
            }
        };
        let request = match self {
            Way::Ses | Way::SesV1 => request.signed_for_ses(&tenant.keys, Timestamp::now()),
            _ => tenant.authorize(request),
        };
        Submission {
            mail,
            head: request.head("1.1"),
            body: request.body,
        }
    }
}
