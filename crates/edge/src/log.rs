//! What the log says of mail at the edge: one line for each accepted message, one for each refusal.

use mail::{AddressDetail, Envelope, Mailbox, Reply, ReversePath, Ulid};
use policy::Refusal;
use sasl::Mechanism;
use smtp::server::{Commit, Rejection};

use crate::client::PeerInfo;

/// Recipients of a message that are named; how many there are is said too.
const RECIPIENTS_NAMED_MAX: usize = 10;

/// What the checks of a message found. What was not checked is left out of its line.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub spf: Option<&'static str>,
    pub dkim: Option<&'static str>,
    pub dmarc: Option<&'static str>,
    /// The first list that has the client.
    pub block_list: Option<String>,
    /// The last milter that did not accept, and what it did.
    pub milter: Option<String>,
    /// Why the message is held.
    pub held: Option<String>,
}

/// Writes the lines of one SMTP session.
pub(crate) struct Log<'a> {
    pub peer: &'a PeerInfo,
    pub detail: AddressDetail,
}

impl Log<'_> {
    /// The queue has the message, and the client was told 250.
    pub fn accepted(
        &self,
        id: Ulid,
        commit: &Commit,
        principal: Option<&str>,
        seconds: f64,
        findings: &Findings,
    ) {
        let envelope = &commit.envelope;
        tracing::info!(
            %id,
            client = %self.peer.client.ip(),
            principal = principal.unwrap_or("none"),
            from = %self.detail.redact(&path(&envelope.return_path)),
            to = %self.detail.redact(&recipients(envelope)),
            recipients = envelope.recipients.len(),
            size = commit.size,
            message_id = commit.header.message_id.as_deref().unwrap_or_default(),
            spf = findings.spf,
            dkim = findings.dkim,
            dmarc = findings.dmarc,
            block_list = findings.block_list.as_deref(),
            milter = findings.milter.as_deref(),
            held = findings.held.as_deref().map(|reason| self.detail.redact(reason).to_string()),
            seconds,
            "message accepted"
        );
    }

    /// The queue does not have the message, and the client was told so.
    pub fn not_queued(
        &self,
        id: Option<Ulid>,
        commit: &Commit,
        reply: &Reply,
        reason: &str,
        findings: &Findings,
    ) {
        let envelope = &commit.envelope;
        tracing::info!(
            id = id.map(|id| id.to_string()),
            client = %self.peer.client.ip(),
            from = %self.detail.redact(&path(&envelope.return_path)),
            to = %self.detail.redact(&recipients(envelope)),
            recipients = envelope.recipients.len(),
            size = commit.size,
            reply = %self.detail.redact(&reply.to_string()),
            why = reason,
            spf = findings.spf,
            dkim = findings.dkim,
            dmarc = findings.dmarc,
            block_list = findings.block_list.as_deref(),
            milter = findings.milter.as_deref(),
            "message refused"
        );
    }

    /// The queue does not have the message, and the client was told 250, as a milter wanted.
    pub fn discarded(&self, id: Ulid, commit: &Commit, findings: &Findings) {
        let envelope = &commit.envelope;
        tracing::info!(
            %id,
            client = %self.peer.client.ip(),
            from = %self.detail.redact(&path(&envelope.return_path)),
            to = %self.detail.redact(&recipients(envelope)),
            recipients = envelope.recipients.len(),
            size = commit.size,
            message_id = commit.header.message_id.as_deref().unwrap_or_default(),
            milter = findings.milter.as_deref(),
            "message discarded"
        );
    }

    /// Whether the queue has the message is not known, and the client was told nothing.
    pub fn unknown(&self, id: Ulid, commit: &Commit) {
        let envelope = &commit.envelope;
        tracing::warn!(
            %id,
            client = %self.peer.client.ip(),
            from = %self.detail.redact(&path(&envelope.return_path)),
            to = %self.detail.redact(&recipients(envelope)),
            "the queue did not say whether it has the message: the connection is closed without a reply, and the client sends it again"
        );
    }

    /// A login failed. The client was told less.
    pub fn login_refused(&self, username: &str, mechanism: Option<Mechanism>, reason: &str) {
        tracing::info!(
            client = %self.peer.client.ip(),
            username = %self.detail.redact(username),
            mechanism = mechanism.map(Mechanism::name),
            reason,
            "login failed"
        );
    }

    /// A sender was refused by what is declared, or has reached a limit.
    pub fn sender_refused(&self, from: &ReversePath, refusal: &Refusal) {
        tracing::info!(
            client = %self.peer.client.ip(),
            from = %self.detail.redact(&path(from)),
            code = refusal.reply.code,
            why = %self.detail.redact(&refusal.reason),
            "sender refused"
        );
    }

    /// A recipient was refused by what is declared.
    pub fn recipient_refused(&self, from: Option<&ReversePath>, to: &Mailbox, refusal: &Refusal) {
        tracing::info!(
            client = %self.peer.client.ip(),
            from = %self.detail.redact(&from.map(path).unwrap_or_default()),
            to = %self.detail.redact(&to.to_string()),
            code = refusal.reply.code,
            why = %self.detail.redact(&refusal.reason),
            "recipient refused"
        );
    }

    /// A command or a message was refused by the rules of SMTP or by a limit.
    pub fn refused(&self, from: Option<&ReversePath>, refused: &Rejection) {
        tracing::info!(
            client = %self.peer.client.ip(),
            from = %self.detail.redact(&from.map(path).unwrap_or_default()),
            command = %self.detail.redact(&refused.command),
            reply = %self.detail.redact(&refused.reply.to_string()),
            "refused"
        );
    }
}

fn recipients(envelope: &Envelope) -> String {
    let named = envelope.recipients.iter().take(RECIPIENTS_NAMED_MAX);
    let named: Vec<String> = named.map(String::from).collect();
    named.join(", ")
}

fn path(path: &ReversePath) -> String {
    match path {
        ReversePath::Null => "<>".into(),
        ReversePath::Mailbox(mailbox) => String::from(mailbox),
    }
}
