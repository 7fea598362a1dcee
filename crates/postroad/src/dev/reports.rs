//! Generates late bounces (RFC 3464) and complaints (RFC 5965) on demand. They are mailed to the
//! signed return path, as a mailbox provider would do, and then processed normally.

use std::net::SocketAddr;
use std::time::Duration;

use message::{Envelope, Mailbox, ReversePath};
use terminal::Failure;

/// Delay before sending simulated feedback. Lets the delivery be recorded first, so that the events
/// are in their natural order.
const FEEDBACK_SEND_DELAY: Duration = Duration::from_secs(1);

/// The kind of feedback to generate.
#[derive(Clone, Copy)]
pub enum FeedbackKind {
    LateBounce,
    Complaint,
}

/// A bounce or complaint that is ready to send.
pub struct FeedbackMessage {
    to: Mailbox,
    content: String,
}

impl FeedbackMessage {
    /// Builds a bounce or complaint about `message`. Returns `None` if `path` is not a signed
    /// return path.
    pub fn new(
        kind: FeedbackKind,
        path: &Mailbox,
        recipient: &Mailbox,
        message: &[u8],
    ) -> Option<FeedbackMessage> {
        message::feedback::signed_return_path_token(path)?;
        let (subject, subtype, fields) = match kind {
            FeedbackKind::LateBounce => (
                "Undelivered mail",
                "delivery-status",
                format!(
                    "Reporting-MTA: dns; inbox.catch.test\r\n\r\n\
                     Final-Recipient: rfc822; {recipient}\r\nAction: failed\r\nStatus: 5.1.1\r\n\
                     Diagnostic-Code: smtp; 550 5.1.1 User unknown\r\n"
                ),
            ),
            FeedbackKind::Complaint => (
                "Spam complaint",
                "feedback-report",
                format!(
                    "Feedback-Type: abuse\r\nUser-Agent: Postroad\r\nVersion: 1\r\n\
                     Original-Mail-From: <{path}>\r\nOriginal-Rcpt-To: <{recipient}>\r\n"
                ),
            ),
        };
        let boundary = format!("{:032x}", rand::random::<u128>());
        let header = ascii_header(message);
        // Omit Date and Message-ID, which the relay adds to any submitted message.
        let content = format!(
            "From: <mailer-daemon@catch.test>\r\nTo: <{path}>\r\nSubject: {subject}\r\n\
             MIME-Version: 1.0\r\n\
             Content-Type: multipart/report; report-type={subtype};\r\n boundary={boundary}\r\n\r\n\
             --{boundary}\r\nContent-Type: text/plain\r\n\r\n\
             This report was made by `postroad dev`.\r\n\r\n\
             --{boundary}\r\nContent-Type: message/{subtype}\r\n\r\n{fields}\r\n\
             --{boundary}\r\nContent-Type: text/rfc822-headers\r\n\r\n{header}\r\n\
             --{boundary}--\r\n"
        );
        let to = path.clone();
        Some(FeedbackMessage { to, content })
    }

    /// Submits the message to the edge and logs any failure.
    pub async fn send(self, edge: SocketAddr) {
        tokio::time::sleep(FEEDBACK_SEND_DELAY).await;
        let mut envelope = Envelope::new(ReversePath::Null);
        envelope.recipients.push(self.to);
        let submit =
            move || commands::submit_to_local_listener(edge, envelope, self.content.into());
        let sent = tokio::task::spawn_blocking(submit).await;
        if let Err(error) = sent.unwrap_or_else(|error| Err(Failure::failed(error))) {
            tracing::warn!(%error, "failed to send the simulated bounce or complaint");
        }
    }
}

/// The header block of a message, with `?` for each byte that is not ASCII.
fn ascii_header(message: &[u8]) -> String {
    let lines = message.split_inclusive(|byte| *byte == b'\n');
    let bytes = lines.take_while(|line| *line != b"\r\n").flatten();
    bytes
        .map(|byte| {
            if byte.is_ascii() {
                char::from(*byte)
            } else {
                '?'
            }
        })
        .collect()
}
