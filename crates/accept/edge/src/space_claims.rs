//! Tells the queue which tenants' shares of its disks a message counts against, where it cannot see
//! that itself: before the message's final request.

use bytes::Bytes;
use policy::QueuedRecipient;
use proto::v1::SpaceClaim;
use proto::v1::append_request::What;

use crate::append::IncomingMessage;

/// Adds `claim` to the claim on the same share, or else to the list.
pub(crate) fn merge_claim(claims: &mut Vec<SpaceClaim>, claim: &SpaceClaim) {
    let kind = |it: &SpaceClaim| (it.inbound_domain.is_empty(), it.is_dormant);
    let mut all = claims.iter_mut();
    match all.find(|it| it.tenant == claim.tenant && kind(it) == kind(claim)) {
        Some(sum) => {
            sum.content_bytes += claim.content_bytes;
            sum.messages += claim.messages;
            sum.recipients += claim.recipients;
        }
        None => claims.push(claim.clone()),
    }
}

/// Returns the claims of one message, whose content counts in full against each share.
pub(crate) fn claims_of_message(
    recipients: &[QueuedRecipient],
    content_bytes: u64,
    is_scheduled: bool,
) -> Vec<SpaceClaim> {
    let mut claims = Vec::new();
    for run in recipients.chunk_by(|a, b| a.admission == b.admission) {
        let admission = &run[0].admission;
        // A refusal names the domain, and must not reveal an archive's.
        let named = run.iter().chain(recipients).find(|it| !it.is_archive);
        // The sender pays for a scheduled copy in another tenant's archive.
        let sender = &recipients[0].admission.tenant;
        let is_senders = is_scheduled && admission.hold.is_none() && admission.tenant != *sender;
        let named = named.filter(|_| admission.principal.is_none() && !is_senders);
        let tenant = if is_senders {
            sender
        } else {
            &admission.tenant
        };
        let claim = SpaceClaim {
            tenant: tenant.to_string(),
            inbound_domain: named.map_or_else(String::new, |it| it.given.destination().to_string()),
            is_dormant: is_scheduled || admission.hold.is_some(),
            recipients: run.len() as u32,
            ..SpaceClaim::default()
        };
        merge_claim(&mut claims, &claim);
    }
    for claim in &mut claims {
        (claim.messages, claim.content_bytes) = (1, content_bytes);
    }
    claims
}

impl IncomingMessage {
    /// Whether the message has a send time.
    pub(crate) fn is_scheduled(&self) -> bool {
        (self.options.as_ref()).is_some_and(|it| it.send_at_ms.is_some())
    }

    /// Completes a chunk or the final request.
    pub(crate) fn with_space_claims(&self, mut request: What) -> What {
        match &mut request {
            What::Append(append) => append.is_reserved = self.appender.is_reserved,
            What::Chunk(chunk) => {
                chunk.is_reserved = self.appender.is_reserved;
                chunk.claims.clone_from(&self.claims);
                for claim in &mut chunk.claims {
                    claim.is_dormant |= self.is_scheduled() || self.hold_reason.is_some();
                }
                if let Some(key) = self.options.as_ref().and_then(|it| it.key.as_ref()) {
                    chunk.idempotency_key = Bytes::copy_from_slice(&key.hash);
                }
            }
            What::Abandon(_) | What::Reserve(_) => {}
        }
        request
    }
}
