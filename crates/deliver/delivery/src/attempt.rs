//! Converts between queue and SMTP types for one delivery attempt: a leased item to an SMTP
//! transaction, and the transaction's outcome to per-recipient results.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use lease::ItemId;
use lease::transaction::{is_local_rejection, is_retryable_on_next_host};
use message::code::report;
use message::{AddressError, Destination, Envelope, Mailbox, Reply, ReversePath};
use proto::v1;
use smtp::client::{
    DeliveryVerdict, FailureScope, RecipientOutcome, SessionFailure, Stage, Transaction,
    TransactionOutcome,
};

use crate::connect::batch;
use crate::connect::tls;
use crate::content::signature::MessageSignatures;
use crate::intake::restrictions::{self, RecipientRedirect};
use crate::outcome::reason;
use crate::route::choice::RouteChoice;
use crate::route::sources::TriedSources;
use crate::route::{Hop, RouteError};

/// Maximum bytes of reply text sent to the queue (`log.proto`).
pub(crate) const REPLY_TEXT_BYTES_MAX: usize = 512;

/// A leased queue item being delivered.
#[derive(Debug)]
pub(crate) struct DeliveryItem {
    pub(crate) item: ItemId,
    pub(crate) shard: u32,
    /// The item as received from the queue with its lease. Lists only the recipients that are still
    /// pending.
    pub(crate) handout: Box<v1::Handout>,
    /// Final results so far in this attempt: from an earlier host's rejections, or from earlier
    /// transactions with this host.
    pub(crate) final_results: Vec<v1::RecipientResult>,
    /// The recipients that `final_results` refers to.
    pub(crate) final_recipients: Vec<v1::HandoutRecipient>,
    /// Numbers of the recipients that are redirected to the same address as the single pending
    /// recipient. They share its result and get no RCPT command of their own.
    pub(crate) merged_recipients: Vec<u32>,
    /// Set if this attempt goes to `delivery.redirectTo`.
    pub(crate) redirect: Option<RecipientRedirect>,
    /// What the route was chosen from.
    pub(crate) route_choice: RouteChoice,
    /// Suppression list keys that were already checked for this item. Used to detect a recipient
    /// that becomes suppressed while the item waits on this node.
    pub(crate) screened_keys: suppression::UnlistedKeyHashes,
    /// Number of connections lost while delivering this item.
    pub(crate) lost_connections: u32,
    /// A rejection that sending ahead may have caused. While it is set, the item is sent alone.
    pub(crate) doubted_rejection: Option<Box<DoubtedRejection>>,
    /// The source addresses that this attempt has already tried.
    pub(crate) tried_sources: TriedSources,
    /// The smart host that rejected the item's null sender in this attempt.
    pub(crate) null_sender_refused_by: Option<String>,
    /// The message's DKIM signature, shared with its other items.
    pub(crate) signature: Arc<MessageSignatures>,
    /// Set if each recipient gets an unsubscribe link, and therefore a transaction of its own.
    pub(crate) unsubscribe: Option<Arc<resource::UnsubscribeSettings>>,
    /// Whether to ask the queue for the next attempt as soon as it has recorded this one.
    pub(crate) retries_at_once: bool,
    /// The OpenTelemetry span of the lease.
    pub(crate) span: otel::Span,
}

/// Why an item from the queue cannot become an SMTP transaction.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidLeasedItemError {
    #[error(
        "internal error: cannot deliver a queue item, because the queue sent it without its \
     message"
    )]
    NoMessage,
    #[error(
        "internal error: cannot deliver a queue item, because the queue sent it without \
     recipients"
    )]
    NoRecipients,
    #[error("invalid return path {path:?}: {error}")]
    ReturnPath { path: String, error: AddressError },
    #[error("invalid recipient {address:?}: {error}")]
    Recipient {
        address: String,
        error: AddressError,
    },
}

impl DeliveryItem {
    /// Returns the item's destination in canonical form.
    pub(crate) fn destination(&self) -> &str {
        self.handout
            .message
            .as_ref()
            .map_or("", |message| &message.destination)
    }

    /// Returns the domain to deliver to: the destination, unless the recipients were redirected.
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

    /// Returns the domain to which the mail was sent, if an alias replaced its recipients. It is
    /// the same for all recipients of an item.
    pub(crate) fn addressed_domain(&self) -> Option<Destination> {
        let original = &self.handout.recipients.first()?.original_address;
        Some(Mailbox::parse(original, true).ok()?.destination())
    }

    /// Returns whether the sender is an authorized client or the queue itself. Anyone can claim the
    /// tenant's domain in mail to one of its inbound domains.
    pub(crate) fn has_trusted_sender(&self) -> bool {
        let message = self.handout.message.as_ref();
        message.is_some_and(|message| message.has_principal || message.is_report)
    }

    /// Returns whether the item can only have been accepted because its destination was an inbound
    /// domain of its tenant.
    pub(crate) fn was_accepted_as_inbound(&self) -> bool {
        let is_from_outside = self.handout.message.as_ref().is_some_and(|message| {
            !message.is_archive && message.class != resource::BOUNCE_MAIL_CLASS
        });
        is_from_outside
            && !self.has_trusted_sender()
            && (self.addressed_domain()).is_none_or(|domain| domain.as_str() == self.destination())
    }

    /// Returns whether the item is mail that the relay itself added, which a used-up warm-up
    /// allowance must not stop and which takes nothing from the tenants' allowance.
    pub(crate) fn is_exempt_from_warm_up(&self) -> bool {
        let message = self.handout.message.as_ref();
        message.is_some_and(|message| {
            let is_returned =
                message.class == resource::BOUNCE_MAIL_CLASS && !message.has_principal;
            message.is_archive || message.is_report || is_returned && message.return_path.is_empty()
        })
    }

    /// Returns the tenant that owns the message.
    pub(crate) fn tenant(&self) -> &str {
        let message = self.handout.message.as_ref();
        message.map_or("", |message| &message.tenant)
    }

    /// Returns the message's traffic class.
    pub(crate) fn traffic_class(&self) -> &str {
        let message = self.handout.message.as_ref();
        message.map_or("", |message| &message.class)
    }

    /// Returns the item's destination, tenant and traffic class. Pauses are matched against these.
    pub(crate) fn lane_names(&self) -> (&str, &str, &str) {
        (self.destination(), self.tenant(), self.traffic_class())
    }

    /// The address of a recipient, by its number.
    pub(crate) fn recipient_address(&self, recipient: u32) -> &str {
        let mut all = self.handout.recipients.iter().chain(&self.final_recipients);
        let found = all.find(|one| one.recipient == recipient);
        found.map_or("", |one| &one.address)
    }

    /// Returns the result for the first recipient that is still pending. Recipients that were
    /// excluded from the attempt are skipped, because their results carry no information about the
    /// remote host.
    pub(crate) fn first_pending_result<'a>(
        &self,
        results: &'a [v1::RecipientResult],
    ) -> Option<&'a v1::RecipientResult> {
        let first = self.handout.recipients.first()?.recipient;
        results.iter().find(|result| result.recipient == first)
    }

    /// Returns the message's arrival time in Unix milliseconds.
    pub(crate) fn arrived_ms(&self) -> u64 {
        let message = self.handout.message.as_ref();
        message.map_or(0, |message| message.arrived_ms)
    }

    /// Returns the pending recipients for the next transaction with this host.
    pub(crate) fn next_recipient_batch(&self, hop: &Hop) -> &[v1::HandoutRecipient] {
        let open = &self.handout.recipients;
        let max = hop.recipients_per_message.filter(|max| *max > 0);
        let max = self.unsubscribe.as_ref().map_or(max, |_| Some(1));
        &open[..max.map_or(open.len(), |max| open.len().min(max as usize))]
    }

    /// Builds the next SMTP transaction.
    pub(crate) fn build_transaction(
        &self,
        hop: &Hop,
    ) -> Result<Transaction, InvalidLeasedItemError> {
        let message = self
            .handout
            .message
            .as_ref()
            .ok_or(InvalidLeasedItemError::NoMessage)?;
        let return_path = ReversePath::parse(&message.return_path, true).map_err(|error| {
            InvalidLeasedItemError::ReturnPath {
                path: message.return_path.to_string(),
                error,
            }
        })?;
        let mut envelope = Envelope::new(return_path);
        for (number, recipient) in self.next_recipient_batch(hop).iter().enumerate() {
            if let Some(dsn) = &recipient.dsn {
                envelope.recipient_dsn.insert(number, dsn.into());
            }
            let mailbox = Mailbox::parse(&recipient.address, true).map_err(|error| {
                InvalidLeasedItemError::Recipient {
                    address: recipient.address.to_string(),
                    error,
                }
            })?;
            envelope.recipients.push(mailbox);
        }
        if envelope.recipients.is_empty() {
            return Err(InvalidLeasedItemError::NoRecipients);
        }
        envelope.dsn = message.dsn.as_ref().map(Into::into).unwrap_or_default();
        envelope.eight_bit = message.eight_bit;
        envelope.smtputf8 = message.smtputf8;
        Ok(Transaction {
            envelope,
            size: message.size,
        })
    }

    /// Returns all results, using `result` for every pending recipient.
    pub(crate) fn results_for_all(&self, result: &v1::RecipientResult) -> Vec<v1::RecipientResult> {
        self.build_results(|_| result.clone())
    }

    /// The results of a transaction. Recipients beyond its batch are deferred.
    pub(crate) fn results_from_outcome(
        &self,
        outcome: &TransactionOutcome,
        attempt: &AttemptInfo,
    ) -> Vec<v1::RecipientResult> {
        let has_dsn_options = |n: usize| self.handout.recipients[n].dsn.is_some();
        let session_rejection = batch::session_wide_rejection(outcome);
        self.build_results(|n| match outcome.recipients.get(n).or(session_rejection) {
            Some(one) => v1::RecipientResult {
                dsn_passed: attempt.dsn
                    && has_dsn_options(n)
                    && one.verdict == DeliveryVerdict::Delivered,
                reason: reason::failure_reason_code(one, outcome.recipients.len()),
                ..attempt.result_from_outcome(one)
            },
            None => attempt.not_attempted_result(),
        })
    }

    /// Returns the results to write to the crash journal before the final dot. They apply if the
    /// node crashes before the reply arrives.
    pub(crate) fn results_if_crashed(
        &self,
        hop: &Hop,
        attempt: &AttemptInfo,
    ) -> Vec<v1::RecipientResult> {
        let offered = self.next_recipient_batch(hop).len();
        self.build_results(|n| {
            if n < offered {
                attempt.result_if_crashed()
            } else {
                attempt.not_attempted_result()
            }
        })
    }

    /// Returns the final results plus `result(index)` for each pending recipient, in recipient
    /// order.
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
            for one in all.filter(|one| self.merged_recipients.contains(&one.recipient)) {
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

    /// Keeps the recipients that the next host might accept pending, and finalizes the other
    /// results.
    pub(crate) fn retain_for_next_host(&mut self, results: &[v1::RecipientResult]) {
        // A recipient that was excluded from this attempt has no remote host in its result. It
        // keeps that result.
        let left_out = self
            .final_results
            .iter()
            .filter(|one| one.remote_host.is_empty());
        let left_out: HashSet<u32> = left_out.map(|one| one.recipient).collect();
        let open = results
            .iter()
            .filter(|result| is_retryable_on_next_host(result));
        let open = open.map(|result| result.recipient);
        let open =
            open.filter(|one| !left_out.contains(one) && !self.merged_recipients.contains(one));
        let open: HashSet<u32> = open.collect();
        // Move the recipients of earlier transactions back to the pending list, so that the next
        // host can be tried for them too.
        self.handout.recipients.append(&mut self.final_recipients);
        self.handout.recipients.sort_by_key(|one| one.recipient);
        self.keep_recipients_pending(&open, results);
    }

    /// Keeps the recipients whose numbers are in `open` pending, and records `results` as final for
    /// all other recipients.
    pub(crate) fn keep_recipients_pending(
        &mut self,
        open: &HashSet<u32>,
        results: &[v1::RecipientResult],
    ) {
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

    /// Returns whether an earlier transaction in this attempt delivered to some recipients.
    pub(crate) fn is_delivered_in_part(&self) -> bool {
        lease::any_delivered(&self.final_results)
    }

    /// Sets `retries_at_once` and returns true if the item has unsubscribe links and has reached
    /// some of its recipients. Call this when the connection can carry no further transaction.
    ///
    /// Such an item needs one transaction per recipient, which is often more than a connection
    /// carries. It cannot wait for another connection, because its deliveries must be recorded
    /// first. Each of these attempts delivers to at least one recipient, so they cannot loop.
    pub(crate) fn plan_retry_for_remaining_links(&mut self) -> bool {
        self.retries_at_once = self.unsubscribe.is_some() && self.is_delivered_in_part();
        self.retries_at_once
    }

    /// Builds the request that reports `results` to the queue, under the given lease token and
    /// lease session ID.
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
            results: restrictions::add_redirect_notes(
                self.redirect.as_ref(),
                reason::fill_missing_failure_reasons(results),
            ),
        }
    }
}

/// Host, timing and TLS details shared by all results of one attempt.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttemptInfo {
    pub(crate) host: String,
    pub(crate) address: String,
    /// The configured source address, or else the local address of the connection, if any.
    pub(crate) source_address: String,
    pub(crate) smart_host: bool,
    pub(crate) connect_ms: u32,
    pub(crate) total_ms: u32,
    /// TLS version, cipher and whether the certificate was verified. Empty for plaintext.
    pub(crate) tls: String,
    /// Why TLS failed although the host offers it. Otherwise empty.
    pub(crate) tls_failure: String,
    /// Why the message was sent in plaintext, if that is worth reporting. Otherwise empty.
    pub(crate) plaintext_reason: &'static str,
    /// Selectors of the DKIM keys that signed the message.
    pub(crate) selectors: Vec<String>,
    /// Whether the host supports DSN, and so received the sender's notification options.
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

    fn base_result(&self) -> v1::RecipientResult {
        v1::RecipientResult {
            remote_host: self.host.clone(),
            remote_address: self.address.clone(),
            source_address: self.source_address.clone(),
            smart_host: self.smart_host,
            connect_ms: self.connect_ms,
            total_ms: self.total_ms,
            tls: self.tls.clone(),
            dkim_selectors: self.selectors.clone(),
            ..Default::default()
        }
    }

    /// Builds a locally generated deferral.
    pub(crate) fn local_deferral_result(&self, enhanced: &str, text: &str) -> v1::RecipientResult {
        let mut result = self.base_result();
        result.set_verdict(v1::Verdict::Deferred);
        result.enhanced = enhanced.to_string();
        result.text = truncate_reply_text(text);
        result
    }

    /// Builds the result for a recipient whose transaction never started. RFC 3463 X.5.3: too many
    /// recipients.
    fn not_attempted_result(&self) -> v1::RecipientResult {
        let text = "recipient not attempted: the message is sent in several SMTP transactions \
         (limits.recipientsPerMessage or outbound.unsubscribe), and the attempt ended before the \
         one for this recipient";
        self.local_deferral_result("4.5.3", text)
    }

    /// Builds the result that is journaled while the reply to the final dot is pending.
    pub(crate) fn result_if_crashed(&self) -> v1::RecipientResult {
        // RFC 3463 X.4.2: bad connection.
        let text = "the delivery node stopped after sending the end of data and before receiving a reply; the message may have been delivered";
        v1::RecipientResult {
            ambiguous: true,
            ..self.local_deferral_result("4.4.2", text)
        }
    }

    fn result_from_outcome(&self, outcome: &RecipientOutcome) -> v1::RecipientResult {
        let mut result = self.base_result();
        result.set_verdict(verdict_to_proto(outcome.verdict));
        result.code = outcome.reply.as_ref().map_or(0, |reply| reply.code.into());
        result.enhanced = outcome.enhanced.to_string();
        result.text =
            truncate_reply_text(&with_enhanced_code(outcome.reply.as_ref(), &outcome.text));
        if outcome.verdict == DeliveryVerdict::Delivered && !self.plaintext_reason.is_empty() {
            result.text = truncate_reply_text(&format!(
                "{} (sent in plaintext: {})",
                result.text, self.plaintext_reason
            ));
        }
        result.ambiguous = outcome.ambiguous;
        self.attribute_to_tls_failure(outcome.scope, result)
    }

    /// If the host rejected plaintext after a failed TLS handshake, returns a deferral that names
    /// the TLS failure as the cause. Another host of the domain may succeed.
    fn attribute_to_tls_failure(
        &self,
        scope: FailureScope,
        result: v1::RecipientResult,
    ) -> v1::RecipientResult {
        if self.tls_failure.is_empty()
            || scope != FailureScope::Setup
            || !tls::mentions_tls(&result.text)
        {
            return result;
        }
        let reply_text = format!("{} {}", result.code, result.text);
        let text = format!(
            "{}; the server also rejected mail without TLS: {reply_text}",
            self.tls_failure
        );
        self.local_deferral_result(&report::TLS_FAILED.to_string(), &text)
    }

    /// Builds the result for a session that ended before a transaction: the greeting was a
    /// rejection, or the connection was lost.
    pub(crate) fn session_failure_result(&self, failure: &SessionFailure) -> v1::RecipientResult {
        let mut result = self.base_result();
        result.set_verdict(verdict_to_proto(failure.verdict));
        result.code = failure.reply.as_ref().map_or(0, |reply| reply.code.into());
        result.enhanced = failure.enhanced.to_string();
        result.text =
            truncate_reply_text(&with_enhanced_code(failure.reply.as_ref(), &failure.text));
        self.attribute_to_tls_failure(failure.scope, result)
    }
}

/// Describes why no session was established: the host's reply or the error.
pub(crate) fn describe_session_failure(result: &v1::RecipientResult) -> String {
    match result.code {
        0 => result.text.clone(),
        code => format!(
            "{} did not accept the SMTP session: {code} {}",
            result.remote_host, result.text
        ),
    }
}

/// Builds the result for a destination without a route.
pub(crate) fn unroutable_result(no_route: &RouteError) -> v1::RecipientResult {
    let mut result = v1::RecipientResult {
        never_reached: true,
        ..Default::default()
    };
    result.set_verdict(if no_route.permanent {
        v1::Verdict::Failed
    } else {
        v1::Verdict::Deferred
    });
    result.enhanced = no_route.enhanced.to_string();
    result.text = truncate_reply_text(&no_route.text);
    result
}

/// A rejection that sending ahead may have caused, to be compared with the result of the retry.
#[derive(Clone, Debug)]
pub(crate) struct DoubtedRejection {
    pub(crate) host: std::net::SocketAddr,
    /// The number of recipients that the host rejected.
    pub(crate) recipients: usize,
    /// Whether any of the replies was 5xx.
    pub(crate) is_permanent: bool,
}

/// Returns whether the connection was lost before the message could have been accepted, so that it
/// may be retried immediately on another connection or host (RFC 5321 section 5.1).
pub(crate) fn is_retryable_connection_loss(outcome: &TransactionOutcome) -> bool {
    outcome.recipients.iter().all(|recipient| {
        let of_session = recipient.reply.is_some() && recipient.scope == FailureScope::Session;
        let closed = of_session && recipient.stage <= Stage::Mail;
        let silent = recipient.reply.is_none() && recipient.stage < Stage::FinalDot;
        recipient.verdict == DeliveryVerdict::Deferred && !recipient.ambiguous && (closed || silent)
    })
}

/// Returns whether the host demands authentication in an already authenticated session, after token
/// expiry or a password change. A new connection authenticates again.
pub(crate) fn needs_reauthentication(outcome: &TransactionOutcome) -> bool {
    outcome.recipients.iter().all(|recipient| {
        let code = recipient.reply.as_ref().map(|reply| reply.code);
        recipient.verdict == DeliveryVerdict::Deferred
            && recipient.scope == FailureScope::Setup
            && matches!(code, Some(530 | 535))
    })
}

/// Returns whether MAIL was permanently rejected. On a reused connection this may only mean that
/// the host allows one message per connection ("503 nested MAIL command"), which a new connection
/// will reveal.
pub(crate) fn may_need_new_connection(outcome: &TransactionOutcome) -> bool {
    outcome.recipients.iter().all(|recipient| {
        recipient.stage == Stage::Mail
            && recipient.verdict == DeliveryVerdict::Failed
            && recipient.reply.is_some()
    })
}

/// Returns whether the host accepted the message for any recipient.
pub(crate) fn any_recipient_accepted(outcome: &TransactionOutcome) -> bool {
    let mut all = outcome.recipients.iter();
    all.any(|recipient| recipient.verdict == DeliveryVerdict::Delivered)
}

/// Returns whether any recipient was deferred by a reply from the host. Such a deferral applies to
/// all of the host's IP addresses.
pub(crate) fn any_deferred_by_host_reply(results: &[v1::RecipientResult]) -> bool {
    let has_reply = |result: &v1::RecipientResult| result.code > 0;
    let is_deferred = |result: &v1::RecipientResult| result.verdict() == v1::Verdict::Deferred;
    results
        .iter()
        .any(|result| has_reply(result) && is_deferred(result))
}

/// Merges the results of two hosts for the same recipients. The later result (`now`) wins, unless
/// it is a rejection generated by this relay and the earlier one is a deferral. `now` is `None` if
/// the later host produced no results.
pub(crate) fn merge_host_results(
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

/// Returns the outcome with all results turned into deferrals, for a permanent rejection that is
/// not yet trusted.
pub(crate) fn with_all_recipients_deferred(outcome: &TransactionOutcome) -> TransactionOutcome {
    let mut outcome = outcome.clone();
    for recipient in &mut outcome.recipients {
        recipient.verdict = DeliveryVerdict::Deferred;
        recipient.enhanced.class = 4;
    }
    outcome
}

/// Turns a locally generated result into a deferral.
pub(crate) fn convert_to_deferral(result: &mut v1::RecipientResult) {
    result.set_verdict(v1::Verdict::Deferred);
    if result.enhanced.starts_with('5') {
        result.enhanced.replace_range(..1, "4");
    }
}

/// Turns rejections generated by this relay (because a host lacks a required feature) into
/// deferrals, since an unreachable or untried host may support that feature.
pub(crate) fn defer_local_rejections(results: &mut [v1::RecipientResult]) {
    for result in results
        .iter_mut()
        .filter(|result| is_local_rejection(result))
    {
        convert_to_deferral(result);
        result.text = truncate_reply_text(&format!(
            "{}; deferred instead of bounced, because another host, which is unreachable or has \
             not been tried yet, may accept the message",
            result.text
        ));
    }
}

fn verdict_to_proto(verdict: DeliveryVerdict) -> v1::Verdict {
    match verdict {
        DeliveryVerdict::Delivered => v1::Verdict::Delivered,
        DeliveryVerdict::Deferred => v1::Verdict::Deferred,
        DeliveryVerdict::Failed => v1::Verdict::Failed,
    }
}

/// Prefixes a reply's text with its enhanced status code, if any, so that a DSN quotes the next hop
/// verbatim (RFC 3464 2.3.6).
pub(crate) fn with_enhanced_code(reply: Option<&Reply>, text: &str) -> String {
    match reply.and_then(|reply| reply.enhanced) {
        Some(enhanced) => format!("{enhanced} {text}"),
        None => text.to_owned(),
    }
}

pub(crate) fn truncate_reply_text(text: &str) -> String {
    text[..text.floor_char_boundary(REPLY_TEXT_BYTES_MAX)].replace('\n', " ")
}
