//! What a message, a chunk or a reservation asks of the disk, and the words of a refusal.

use std::sync::Arc;

use message::{Mailbox, Ulid};
use proto::v1::SpaceClaim;
use queue::MessageEnvelope;
use queue::space::{Charge, IDEMPOTENCY_KEY_BYTES, Share, row_bytes};

/// Claims count as at most this many bytes, so that no sum overflows. No request is as large.
const CLAIM_BYTES_MAX: u64 = 1 << 40;
const UNNAMED_DOMAIN: &str = "a receiving domain";

/// What asks for space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestKind {
    Message,
    /// A chunk for this Raft group.
    Chunk(u32),
    Reservation,
}

/// A request for disk space. It replaces an earlier one with the same ID.
#[derive(Debug)]
pub struct SpaceRequest {
    pub(super) id: Ulid,
    pub(super) kind: RequestKind,
    /// Any item of a message may come to pay for the body, so each share has all of it.
    pub(super) charges: Vec<Charge>,
    /// Bytes that it takes in all.
    pub(super) bytes: u64,
    /// The part of `bytes` that the log does not have yet, without rows.
    pub(super) unwritten_bytes: u64,
    /// The part of `bytes` that is rows.
    pub(super) row_bytes: u64,
}

impl SpaceRequest {
    /// Describes the request that creates a message. `body_bytes` leaves out earlier chunks.
    pub fn for_message(facts: &MessageEnvelope, body_bytes: u64) -> SpaceRequest {
        let row_bytes = facts.row_bytes();
        let bytes = facts.size.saturating_add(row_bytes);
        let mut payers = Vec::from_iter(facts.payers());
        if payers.is_empty() {
            payers.push((facts.key_payer(), Share::Outbound));
        }
        payers.sort_unstable();
        payers.dedup();
        let charge = |(tenant, share): (&Arc<str>, Share)| Charge {
            tenant: tenant.clone(),
            share,
            bytes,
        };
        SpaceRequest {
            id: facts.message,
            kind: RequestKind::Message,
            charges: payers.into_iter().map(charge).collect(),
            bytes,
            unwritten_bytes: body_bytes,
            row_bytes,
        }
    }

    /// Describes a chunk of `chunk_bytes` for an upload to `group` that has `stored_bytes` so far.
    pub fn for_chunk(
        (group, message): (u32, Ulid),
        claims: &[SpaceClaim],
        stored_bytes: u64,
        chunk_bytes: u64,
    ) -> SpaceRequest {
        let bytes = stored_bytes + chunk_bytes;
        SpaceRequest {
            id: message,
            kind: RequestKind::Chunk(group),
            charges: claims.iter().map(|it| charge_for(it, bytes)).collect(),
            bytes,
            unwritten_bytes: chunk_bytes,
            row_bytes: 0,
        }
    }

    /// Describes a reservation, in which each recipient counts as an item and each message has a key.
    pub fn for_reservation(id: Ulid, claims: &[SpaceClaim]) -> SpaceRequest {
        let charge = |claim: &SpaceClaim| {
            let (messages, recipients) = (u64::from(claim.messages), claim.recipients.into());
            let rows = row_bytes(messages, recipients, recipients);
            let content_bytes = claim.content_bytes.min(CLAIM_BYTES_MAX);
            charge_for(
                claim,
                content_bytes + rows + messages * IDEMPOTENCY_KEY_BYTES,
            )
        };
        let charges = Vec::from_iter(claims.iter().map(charge));
        let bytes = charges.iter().map(|charge| charge.bytes).sum();
        SpaceRequest {
            id,
            kind: RequestKind::Reservation,
            charges,
            bytes,
            unwritten_bytes: bytes,
            row_bytes: 0,
        }
    }

    /// Returns the bytes that count against one share.
    pub(super) fn bytes_in(&self, tenant: &str, share: Share) -> u64 {
        let charges = self.charges.iter();
        let own = charges.filter(|it| *it.tenant == *tenant && share.includes(it.share));
        own.map(|charge| charge.bytes).sum::<u64>().min(self.bytes)
    }
}

fn charge_for(claim: &SpaceClaim, bytes: u64) -> Charge {
    Charge {
        tenant: claim.tenant.as_str().into(),
        share: Share::new(claim.inbound_domain.is_empty(), claim.is_dormant),
        bytes,
    }
}

/// The share that a request would exceed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShareFull {
    /// The share's tenant.
    pub tenant: Arc<str>,
    /// The share.
    pub share: Share,
}

impl ShareFull {
    /// Returns the text for the client of a refused message.
    pub fn explain_for_message(&self, facts: &MessageEnvelope) -> String {
        let is_own = |(tenant, share)| tenant == &self.tenant && self.share.includes(share);
        let mut items = facts.items.iter().zip(facts.payers());
        // The targets of aliases and the addresses of archives are not for the client to see.
        let item = items.find(|(item, payer)| !item.is_archive && is_own(*payer));
        let domain = item.map(|(item, _)| {
            let given = item.original_recipient(0);
            let given = given.and_then(|it| Mailbox::parse(it, true).ok());
            given.map_or(item.destination.clone(), |it| it.destination())
        });
        self.explain(domain.as_ref().map_or(UNNAMED_DOMAIN, |it| it.as_str()))
    }

    /// Returns the text for the client of a refused chunk or reservation.
    pub fn explain_for_claims(&self, claims: &[SpaceClaim]) -> String {
        let own = claims.iter().filter(|it| *it.tenant == *self.tenant);
        let mut domains = own.map(|claim| claim.inbound_domain.as_str());
        self.explain(domains.find(|it| !it.is_empty()).unwrap_or(UNNAMED_DOMAIN))
    }

    /// Anybody can send inbound mail, so its refusal names a domain and not the tenant.
    fn explain(&self, domain: &str) -> String {
        let tenant = &self.tenant;
        match self.share {
            Share::Outbound => format!(
                "tenant {tenant} has no room for this much outbound mail; wait until its queued \
                 mail is delivered, or send less at once"
            ),
            Share::OutboundDormant => format!(
                "tenant {tenant} has no room for this much scheduled or held mail; cancel or \
                 release some, or send less at once"
            ),
            Share::Inbound => format!(
                "the owner of {domain} has no room for this much inbound mail; wait until its \
                 queued mail is delivered"
            ),
            Share::InboundDormant => format!(
                "the owner of {domain} has no room for this much held mail; wait until it has \
                 released or dropped some"
            ),
        }
    }
}
