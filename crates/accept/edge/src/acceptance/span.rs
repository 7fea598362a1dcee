//! The OpenTelemetry span `accept`, which begins a message's trace or continues the sender's.
//!
//! **Invariant:** only a client that may relay chooses the trace. Anybody else's `traceparent` is
//! never read.

use std::time::Duration;

use message::header::split_fields;
use otel::{Span, SpanContext, TRACEPARENT};
use smtp::server::CommitRequest;
use util::clock::unix_ms;

use super::{MailClient, MailTransaction, MessageOutcome};
use crate::log::{format_recipients, format_return_path, redact_principal};

/// Returns the context in the first `traceparent` field of a message header.
pub(super) fn traceparent_of_header(block: &[u8]) -> Option<SpanContext> {
    let field = split_fields(block).find(|field| field.has_name(TRACEPARENT.as_bytes()))?;
    SpanContext::parse(field.value)
}

impl MailClient {
    /// Starts the span of a message whose content is complete, and gives the span's context to the
    /// message, so that it is stored in the queue.
    pub(super) fn start_accept_span(
        &self,
        transaction: &mut MailTransaction,
        commit: &CommitRequest,
    ) -> Span {
        let sender = self.traceparent.or(transaction.traceparent);
        let mut span = Span::for_new_message("accept", sender);
        if !span.is_recording() {
            return span;
        }
        if let Some(incoming) = &mut transaction.incoming {
            incoming.span_context = span.context();
            let elapsed_ms = unix_ms().saturating_sub(incoming.arrived_ms);
            span.backdate(Duration::from_millis(elapsed_ms));
        }
        let (envelope, detail) = (&commit.envelope, self.node.address_log_detail());
        let from = format_return_path(&envelope.return_path);
        span.set_text("client.address", &self.peer.client.ip().to_string());
        span.set_text("postroad.listener", &self.peer.listener);
        span.set_text("postroad.from", &detail.redact(&from));
        span.set_text("postroad.to", &detail.redact(&format_recipients(envelope)));
        span.set_number("postroad.recipients", envelope.recipients.len() as u64);
        span.set_number("postroad.size", commit.size);
        if let Some(first) = transaction.recipients.iter().next() {
            let principal = first.admission.principal.as_deref().unwrap_or_default();
            span.set_text("postroad.tenant", &first.admission.tenant);
            span.set_text("postroad.class", &first.admission.class);
            span.set_text("postroad.principal", &redact_principal(detail, principal));
        }
        span
    }

    /// Ends the span with the outcome that the client is about to get.
    pub(super) fn end_accept_span(&self, mut span: Span, outcome: &MessageOutcome) {
        if !span.is_recording() {
            return;
        }
        let (label, id) = match outcome {
            MessageOutcome::Queued(id) => ("accepted", Some(id)),
            MessageOutcome::Duplicate(original) => ("duplicate", Some(original)),
            MessageOutcome::KeyConflict => ("key_conflict", None),
            MessageOutcome::Refused(refusal) => {
                let (reply, detail) = (refusal.reply.to_string(), self.node.address_log_detail());
                span.set_text("postroad.reply", &detail.redact(&reply));
                ("refused", None)
            }
            MessageOutcome::Unknown => ("unknown", None),
        };
        span.set_text("postroad.outcome", label);
        match id {
            Some(id) => span.set_text("postroad.id", &id.to_string()),
            None => span.set_error(label),
        }
        span.end();
    }
}
