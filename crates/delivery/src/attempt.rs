//! One attempt in the queue's words: a hand-out to a transaction, an outcome to a result per recipient.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use lease::ItemId;
use lease::transaction::{is_local_rejection, is_retryable_on_next_host};
use mail::code::report;
use mail::{Envelope, Mailbox, Reply, ReversePath};
use proto::v1;
use smtp::client::{Failure, FailureScope, Outcome, RecipientOutcome, Stage, Transaction, Verdict};

use crate::batch;
use crate::reach::{self, Redirect};
use crate::reason;
use crate::route::{Hop, NoRoute};
use crate::signature::Signature;
use crate::tls;

/// Octets of reply text that travel to the queue (log.proto).
pub(crate) const TEXT_BYTES_MAX: usize = 512;

/// One leased item, on its way.
#[derive(Debug)]
pub(crate) struct DeliveryItem {
    pub(crate) item: ItemId,
    pub(crate) shard: u32,
    /// Its recipients are those that are still to be told of.
    pub(crate) handout: Box<v1::Handout>,
    /// Results of this attempt that stand: of recipients that an earlier host refused, when others went on to the next, or
    /// that an earlier transaction with this host was for.
    pub(crate) final_results: Vec<v1::RecipientResult>,
    /// The addresses of those that `final_results` is about, by their number.
    pub(crate) final_recipients: Vec<v1::HandoutRecipient>,
    /// Recipients that are redirected to the same address as the only open one. They get its result, and no RCPT of their own.
    pub(crate) merged: Vec<u32>,
    /// Set if this attempt goes to `delivery.redirectTo`.
    pub(crate) redirect: Option<Redirect>,
    /// For noticing a recipient that is suppressed while the item waits on this node.
    pub(crate) unlisted: suppression::ScreenedKeys,
    /// Connections that were lost under it.
    pub(crate) lost_connections: u32,
    /// The name of the smart host that refused its null sender in this attempt.
    pub(crate) null_sender_refused_by: Option<String>,
    /// Of its message, shared with the other items of it.
    pub(crate) signature: Arc<Signature>,
}

impl DeliveryItem {
    /// The destination's canonical text.
    pub(crate) fn destination(&self) -> &str {
        self.handout
            .message
            .as_ref()
            .map_or("", |message| &message.destination)
    }

    /// The domain to which it goes: its destination, unless its recipients were redirected.
    pub(crate) fn recipient_domain(&self) -> Cow<'_, str> {
        let destination = self.destination();
        let first = self.handout.recipients.first();
        let address = first.map_or("", |one| &one.address);
        let written = address.rsplit_once('@').map(|(_, domain)| domain);
        if written.is_none_or(|domain| domain.eq_ignore_ascii_case(destination)) {
            return destination.into();
        }
        match Mailbox::parse(address, true) {
            Ok(mailbox) => mailbox.destination().as_str().to_owned().into(),
            Err(_) => destination.into(),
        }
    }

    /// Whose mail it is.
    pub(crate) fn tenant(&self) -> &str {
        let message = self.handout.message.as_ref();
        message.map_or("", |message| &message.tenant)
    }

    /// The class of its mail.
    pub(crate) fn class(&self) -> &str {
        let message = self.handout.message.as_ref();
        message.map_or("", |message| &message.class)
    }

    /// The address of a recipient, by its number.
    pub(crate) fn address_of(&self, recipient: u32) -> &str {
        let mut all = self.handout.recipients.iter().chain(&self.final_recipients);
        let found = all.find(|one| one.recipient == recipient);
        found.map_or("", |one| &one.address)
    }

    /// The result of the first recipient that is still open. Those that were taken out say nothing about the host.
    pub(crate) fn first_open<'a>(
        &self,
        results: &'a [v1::RecipientResult],
    ) -> Option<&'a v1::RecipientResult> {
        let first = self.handout.recipients.first()?.recipient;
        results.iter().find(|result| result.recipient == first)
    }

    /// When its message came, ms since 1970.
    pub(crate) fn arrived_ms(&self) -> u64 {
        let message = self.handout.message.as_ref();
        message.map_or(0, |message| message.arrived_ms)
    }

    /// The open recipients that the next transaction with this host is for.
    pub(crate) fn batch(&self, hop: &Hop) -> &[v1::HandoutRecipient] {
        let open = &self.handout.recipients;
        let max = hop.recipients_per_message.filter(|max| *max > 0);
        &open[..max.map_or(open.len(), |max| open.len().min(max as usize))]
    }

    /// What to say to the next hop; the text says what is wrong with the hand-out.
    pub(crate) fn transaction(&self, hop: &Hop) -> Result<Transaction, String> {
        let message = self
            .handout
            .message
            .as_ref()
            .ok_or("the queue handed out an item without its message")?;
        let return_path = ReversePath::parse(&message.return_path, true).map_err(|error| {
            format!(
                "the return path {:?} is not valid: {error}",
                message.return_path
            )
        })?;
        let mut envelope = Envelope::new(return_path);
        for (number, recipient) in self.batch(hop).iter().enumerate() {
            if let Some(dsn) = &recipient.dsn {
                envelope.recipient_dsn.insert(number, dsn.into());
            }
            let mailbox = Mailbox::parse(&recipient.address, true).map_err(|error| {
                format!(
                    "the recipient {:?} is not valid: {error}",
                    recipient.address
                )
            })?;
            envelope.recipients.push(mailbox);
        }
        if envelope.recipients.is_empty() {
            return Err("the queue handed out an item without recipients".into());
        }
        envelope.dsn = message.dsn.as_ref().map(Into::into).unwrap_or_default();
        envelope.eight_bit = message.eight_bit;
        envelope.smtputf8 = message.smtputf8;
        Ok(Transaction {
            envelope,
            size: message.size,
        })
    }

    /// The same result for every recipient that has none yet.
    pub(crate) fn results_for_all(&self, result: &v1::RecipientResult) -> Vec<v1::RecipientResult> {
        self.build_results(|_| result.clone())
    }

    /// The results of a transaction. Recipients beyond its batch are deferred.
    pub(crate) fn results(&self, outcome: &Outcome, at: &AttemptInfo) -> Vec<v1::RecipientResult> {
        let wishes = |n: usize| self.handout.recipients[n].dsn.is_some();
        let of_all = batch::session_wide_rejection(outcome);
        self.build_results(|n| match outcome.recipients.get(n).or(of_all) {
            Some(one) => v1::RecipientResult {
                dsn_passed: at.dsn && wishes(n) && one.verdict == Verdict::Delivered,
                reason: reason::classify_outcome(one, outcome.recipients.len()),
                ..at.result(one)
            },
            None => at.not_offered(),
        })
    }

    /// The results for the journal while the reply to the final dot is awaited.
    pub(crate) fn if_lost(&self, hop: &Hop, at: &AttemptInfo) -> Vec<v1::RecipientResult> {
        let offered = self.batch(hop).len();
        self.build_results(|n| {
            if n < offered {
                at.if_lost()
            } else {
                at.not_offered()
            }
        })
    }

    /// What stands already, and for each other recipient what `result` gives by its place; in the order of recipients.
    fn build_results(
        &self,
        result: impl Fn(usize) -> v1::RecipientResult,
    ) -> Vec<v1::RecipientResult> {
        let open = self.handout.recipients.iter().enumerate();
        let open = open.map(|(n, recipient)| v1::RecipientResult {
            recipient: recipient.recipient,
            ..result(n)
        });
        let mut results: Vec<_> = self.final_results.iter().cloned().chain(open).collect();
        if !self.handout.recipients.is_empty() {
            let all = results.iter_mut();
            for one in all.filter(|one| self.merged.contains(&one.recipient)) {
                *one = v1::RecipientResult {
                    recipient: one.recipient,
                    dsn_passed: false,
                    ..result(0)
                };
            }
        }
        results.sort_by_key(|result| result.recipient);
        results
    }

    /// Those that the next host may take remain; the results of the others stand.
    pub(crate) fn retain_for_next_host(&mut self, results: &[v1::RecipientResult]) {
        // A recipient that was left out of this attempt has no host, and keeps its result.
        let left_out = self
            .final_results
            .iter()
            .filter(|one| one.remote_host.is_empty());
        let left_out: HashSet<u32> = left_out.map(|one| one.recipient).collect();
        let open = results
            .iter()
            .filter(|result| is_retryable_on_next_host(result));
        let open = open.map(|result| result.recipient);
        let open = open.filter(|one| !left_out.contains(one) && !self.merged.contains(one));
        let open: HashSet<u32> = open.collect();
        // Those of earlier transactions are open again.
        self.handout.recipients.append(&mut self.final_recipients);
        self.handout.recipients.sort_by_key(|one| one.recipient);
        self.retain_pending(&open, results);
    }

    /// These recipients remain; the results of the others stand.
    pub(crate) fn retain_pending(&mut self, open: &HashSet<u32>, results: &[v1::RecipientResult]) {
        let recipients = std::mem::take(&mut self.handout.recipients);
        let (open_still, decided): (Vec<_>, Vec<_>) = recipients
            .into_iter()
            .partition(|recipient| open.contains(&recipient.recipient));
        self.handout.recipients = open_still;
        self.final_recipients.extend(decided);
        let decided = results.iter();
        let decided = decided.filter(|result| !open.contains(&result.recipient));
        self.final_results = decided.cloned().collect();
    }

    /// An earlier transaction of this attempt delivered it to some of its recipients.
    pub(crate) fn is_delivered_in_part(&self) -> bool {
        lease::any_delivered(&self.final_results)
    }

    /// Its results for the queue, under this grant.
    pub(crate) fn settle_request(
        &self,
        token: u64,
        session: u64,
        results: Vec<v1::RecipientResult>,
    ) -> v1::SettleRequest {
        v1::SettleRequest {
            request: 0,
            shard: self.shard,
            item: Some(self.item.to_wire()),
            token,
            session,
            release: false,
            results: reach::annotate(self.redirect.as_ref(), reason::classify_remaining(results)),
        }
    }
}

/// Where and how long: what all results of one attempt share.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttemptInfo {
    pub(crate) host: String,
    pub(crate) address: String,
    pub(crate) smart_host: bool,
    pub(crate) connect_ms: u32,
    pub(crate) total_ms: u32,
    /// See `Connection::tls`.
    pub(crate) tls: String,
    /// See `Connection::tls_failure`.
    pub(crate) no_tls: String,
    /// See `Connection::plaintext_reason`.
    pub(crate) in_clear: &'static str,
    /// Of the keys that signed.
    pub(crate) selectors: Vec<String>,
    /// The host offered DSN: it was told what the sender wants to hear.
    pub(crate) dsn: bool,
}

impl AttemptInfo {
    pub(crate) fn for_hop(hop: &Hop, connect_ms: u32, total_ms: u32) -> AttemptInfo {
        AttemptInfo {
            host: hop.host.clone(),
            address: hop.address.to_string(),
            smart_host: hop.smart_host,
            connect_ms,
            total_ms,
            ..AttemptInfo::default()
        }
    }

    fn base(&self) -> v1::RecipientResult {
        v1::RecipientResult {
            remote_host: self.host.clone(),
            remote_address: self.address.clone(),
            smart_host: self.smart_host,
            connect_ms: self.connect_ms,
            total_ms: self.total_ms,
            tls: self.tls.clone(),
            dkim_selectors: self.selectors.clone(),
            ..Default::default()
        }
    }

    /// A deferral of our own making.
    pub(crate) fn deferred(&self, enhanced: &str, text: &str) -> v1::RecipientResult {
        let mut result = self.base();
        result.set_verdict(v1::Verdict::Deferred);
        result.enhanced = enhanced.to_string();
        result.text = truncate_text(text);
        result
    }

    /// For a recipient whose transaction has not begun. RFC 3463 X.5.3: too many recipients.
    fn not_offered(&self) -> v1::RecipientResult {
        let text = "the attempt ended before this recipient's turn (limits.recipientsPerMessage)";
        self.deferred("4.5.3", text)
    }

    /// What stands in the journal while the reply to the final dot is waited for.
    pub(crate) fn if_lost(&self) -> v1::RecipientResult {
        // RFC 3463 X.4.2: bad connection.
        let text = "this node ended after the final dot and before the reply: the message may have been delivered";
        v1::RecipientResult {
            ambiguous: true,
            ..self.deferred("4.4.2", text)
        }
    }

    fn result(&self, outcome: &RecipientOutcome) -> v1::RecipientResult {
        let mut result = self.base();
        result.set_verdict(verdict(outcome.verdict));
        result.code = outcome.reply.as_ref().map_or(0, |reply| reply.code.into());
        result.enhanced = outcome.enhanced.to_string();
        result.text = truncate_text(&with_enhanced_code(outcome.reply.as_ref(), &outcome.text));
        if outcome.verdict == Verdict::Delivered && !self.in_clear.is_empty() {
            result.text = truncate_text(&format!(
                "{} (sent in clear: {})",
                result.text, self.in_clear
            ));
        }
        result.ambiguous = outcome.ambiguous;
        self.attribute_to_tls_failure(outcome.scope, result)
    }

    /// After a handshake that failed, a host may refuse what is said in clear: then the handshake is the reason, and another
    /// host of the domain may do better.
    fn attribute_to_tls_failure(
        &self,
        about: FailureScope,
        result: v1::RecipientResult,
    ) -> v1::RecipientResult {
        if self.no_tls.is_empty()
            || about != FailureScope::Setup
            || !tls::mentions_tls(&result.text)
        {
            return result;
        }
        let reply_text = format!("{} {}", result.code, result.text);
        let text = format!("{}; in clear it takes no mail: {reply_text}", self.no_tls);
        self.deferred(&report::TLS_FAILED.to_string(), &text)
    }

    /// No SMTP session came about with this host: it greeted with a refusal, or was lost before a transaction.
    pub(crate) fn session_failure(&self, failure: &Failure) -> v1::RecipientResult {
        let mut result = self.base();
        result.set_verdict(verdict(failure.verdict));
        result.code = failure.reply.as_ref().map_or(0, |reply| reply.code.into());
        result.enhanced = failure.enhanced.to_string();
        result.text = truncate_text(&with_enhanced_code(failure.reply.as_ref(), &failure.text));
        self.attribute_to_tls_failure(failure.scope, result)
    }
}

/// Why no session came about, for people: what the host said, or what happened.
pub(crate) fn cause(result: &v1::RecipientResult) -> String {
    match result.code {
        0 => result.text.clone(),
        code => format!(
            "{} takes no connection: {code} {}",
            result.remote_host, result.text
        ),
    }
}

/// The result when there is nowhere to go.
pub(crate) fn unroutable(no: &NoRoute) -> v1::RecipientResult {
    let mut result = v1::RecipientResult {
        never_reached: true,
        ..Default::default()
    };
    result.set_verdict(if no.permanent {
        v1::Verdict::Failed
    } else {
        v1::Verdict::Deferred
    });
    result.enhanced = no.enhanced.to_string();
    result.text = truncate_text(&no.text);
    result
}

/// The connection was lost before anything of the message could have been taken: another host, or the same one over a
/// new connection, may try at once (RFC 5321 section 5.1).
pub(crate) fn is_retryable_connection_loss(outcome: &Outcome) -> bool {
    outcome.recipients.iter().all(|recipient| {
        let of_session = recipient.reply.is_some() && recipient.scope == FailureScope::Session;
        let closed = of_session && recipient.stage <= Stage::Mail;
        let silent = recipient.reply.is_none() && recipient.stage < Stage::FinalDot;
        recipient.verdict == Verdict::Deferred && !recipient.ambiguous && (closed || silent)
    })
}

/// The host wants a login in the middle of a session that had one: a token has ended, or the password was changed. Over a new connection it
/// gets one.
pub(crate) fn needs_reauthentication(outcome: &Outcome) -> bool {
    outcome.recipients.iter().all(|recipient| {
        let code = recipient.reply.as_ref().map(|reply| reply.code);
        recipient.verdict == Verdict::Deferred
            && recipient.scope == FailureScope::Setup
            && matches!(code, Some(530 | 535))
    })
}

/// The sender was refused for good over a connection that had brought a message. Some hosts take one over each, and say so with the
/// same codes ("503 nested MAIL command"): over a new connection it is heard what the refusal is about.
pub(crate) fn may_need_new_connection(outcome: &Outcome) -> bool {
    outcome.recipients.iter().all(|recipient| {
        recipient.stage == Stage::Mail
            && recipient.verdict == Verdict::Failed
            && recipient.reply.is_some()
    })
}

/// The host took the message for somebody.
pub(crate) fn any_accepted(outcome: &Outcome) -> bool {
    let mut all = outcome.recipients.iter();
    all.any(|recipient| recipient.verdict == Verdict::Delivered)
}

/// A host said itself that it takes none of those that are left now: that holds for each of its addresses.
pub(crate) fn host_deferred(results: &[v1::RecipientResult]) -> bool {
    let told = |result: &v1::RecipientResult| result.code > 0;
    let later = |result: &v1::RecipientResult| result.verdict() == v1::Verdict::Deferred;
    results.iter().any(|result| told(result) && later(result))
}

/// What stands of two hosts' results of the same recipients: the later one, unless it is only that the host was not asked
/// while the one before said "not now". `None`: the later one said nothing.
pub(crate) fn merge(
    before: Vec<v1::RecipientResult>,
    now: Option<Vec<v1::RecipientResult>>,
) -> Vec<v1::RecipientResult> {
    let Some(now) = now else { return before };
    let one = |(before, now): (v1::RecipientResult, v1::RecipientResult)| {
        let keeps = is_local_rejection(&now) && before.verdict() == v1::Verdict::Deferred;
        if keeps { before } else { now }
    };
    before.into_iter().zip(now).map(one).collect()
}

/// What was refused for good is not believed yet.
pub(crate) fn as_deferred(outcome: &Outcome) -> Outcome {
    let mut outcome = outcome.clone();
    for recipient in &mut outcome.recipients {
        recipient.verdict = Verdict::Deferred;
        recipient.enhanced.class = 4;
    }
    outcome
}

/// The same of a result of our own.
pub(crate) fn make_deferred(result: &mut v1::RecipientResult) {
    result.set_verdict(v1::Verdict::Deferred);
    if result.enhanced.starts_with('5') {
        result.enhanced.replace_range(..1, "4");
    }
}

/// A host that was not reached, or not tried, may offer what the others lack: the mail waits for it.
pub(crate) fn defer_local_rejections(results: &mut [v1::RecipientResult]) {
    for result in results
        .iter_mut()
        .filter(|result| is_local_rejection(result))
    {
        make_deferred(result);
        result.text = truncate_text(&format!("{}; another host was not asked", result.text));
    }
}

fn verdict(verdict: Verdict) -> v1::Verdict {
    match verdict {
        Verdict::Delivered => v1::Verdict::Delivered,
        Verdict::Deferred => v1::Verdict::Deferred,
        Verdict::Failed => v1::Verdict::Failed,
    }
}

/// The text of a reply with the enhanced code that stood before it: a report quotes the next hop as it spoke (RFC 3464
/// 2.3.6). Without a code of its own, or without a reply, the text alone.
pub(crate) fn with_enhanced_code(reply: Option<&Reply>, text: &str) -> String {
    match reply.and_then(|reply| reply.enhanced) {
        Some(enhanced) => format!("{enhanced} {text}"),
        None => text.to_owned(),
    }
}

pub(crate) fn truncate_text(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace('\n', " ")
}
