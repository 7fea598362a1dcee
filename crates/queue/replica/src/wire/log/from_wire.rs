//! Conversions from protobuf to the queue's types.

use std::sync::Arc;

use message::{Digest, PrependedHeaderDigest, Ulid};
use proto::v1::{self, log_entry::Command as Wire};
use queue::{
    AdminAction, AdminItemsCommand, Annotations, AppendCommand, AppendTimeLeaseGrant, Command,
    DeliveryVerdict, DsnItemRecipients, Idempotency, IdempotencyKey, ItemDeliveryReport,
    ItemEnvelope, ItemId, ItemTimerCommand, LeaseBatch, LeaseGrantBatch, LeaseSessionId,
    LeaseToken, MailOwner, MessageDsnCommand, MessageEnvelope, MessageOrigin, OpenSession,
    QueuedDsn, RecipientResult, SendOptions, Timestamp,
};

use super::{WireError, intern};

fn field_error(field: &'static str, problem: impl Into<String>) -> WireError {
    WireError::Field {
        field,
        problem: problem.into(),
    }
}

fn require_field<T>(value: Option<T>, field: &'static str) -> Result<T, WireError> {
    value.ok_or_else(|| field_error(field, "missing required field"))
}

fn try_map_all<A, B>(
    from: Vec<A>,
    convert: impl FnMut(A) -> Result<B, WireError>,
) -> Result<Vec<B>, WireError> {
    from.into_iter().map(convert).collect()
}

fn to_array<const N: usize>(bytes: &[u8], field: &'static str) -> Result<[u8; N], WireError> {
    bytes
        .try_into()
        .map_err(|_| field_error(field, format!("expected {N} bytes, got {}", bytes.len())))
}

pub(super) fn ulid(bytes: &[u8]) -> Result<Ulid, WireError> {
    to_array(bytes, "message").map(Ulid::from_bytes)
}

pub(super) fn decode_item_id(it: Option<v1::ItemRef>) -> Result<ItemId, WireError> {
    let it = require_field(it, "item")?;
    Ok(ItemId {
        message: ulid(&it.message)?,
        number: it.number,
    })
}

/// Converts a timestamp, treating 0 as `None`.
fn optional_timestamp(ms: u64) -> Option<Timestamp> {
    (ms != 0).then_some(Timestamp(ms))
}

pub(super) fn decode_command(wire: Wire) -> Result<Command, WireError> {
    Ok(match wire {
        Wire::Append(it) => Command::Append(Box::new(decode_append(it)?)),
        Wire::BodyChunk(it) => Command::BodyChunk {
            message: ulid(&it.message)?,
            seq: it.seq,
            size: it.size,
        },
        Wire::ExpireUpload(it) => Command::ExpireUpload {
            messages: try_map_all(it.messages, |id| ulid(&id))?,
        },
        Wire::OpenSession(it) => Command::OpenSession(decode_open_session(it)?),
        Wire::Window(it) => Command::LeaseBatch(LeaseBatch {
            keepalives: it.keepalives.into_iter().map(LeaseSessionId).collect(),
            grants: try_map_all(it.grants, decode_grant_batch)?,
            extends: try_map_all(it.extends, decode_grant_batch)?,
        }),
        Wire::ExpireSession(it) => Command::ExpireSession {
            session: LeaseSessionId(it.session),
            retry: Timestamp(it.retry_ms),
        },
        Wire::Settle(it) => Command::Settle(try_map_all(it.items, decode_settle_item)?),
        Wire::ItemTimer(it) => Command::ItemTimerCommand(ItemTimerCommand {
            item: decode_item_id(it.item)?,
            expire: it.expire,
            reports: try_map_all(it.reports, decode_queued_dsn)?,
        }),
        Wire::Report(it) => Command::Report(MessageDsnCommand {
            message: ulid(&it.message)?,
            delayed: it.delayed,
            items: it.items.into_iter().map(decode_reported_item).collect(),
            reports: try_map_all(it.reports, decode_queued_dsn)?,
        }),
        Wire::Admin(it) => Command::Admin(AdminItemsCommand {
            action: decode_admin_action(it.action)?,
            items: try_map_all(it.items, |id| decode_item_id(Some(id)))?,
            actor: it.actor.into(),
            reason: it.reason.into(),
            wall_time: optional_timestamp(it.wall_ms),
        }),
        Wire::Records(it) => Command::Records(super::records::from_wire(it)?),
        Wire::SetVersion(it) => Command::SetVersion {
            version: it.version,
        },
        Wire::VerifyDigest(it) => Command::VerifyDigest {
            from: it.from.as_ref().into(),
            rows: it.rows,
        },
        Wire::Note(it) => Command::Note {
            actor: it.actor.into(),
            text: it.text.into(),
        },
        Wire::AnnounceNode(_)
        | Wire::CreateCluster(_)
        | Wire::AddNode(_)
        | Wire::RemoveNode(_)
        | Wire::ForgetNode(_)
        | Wire::Place(_)
        | Wire::Rest(_)
        | Wire::EndRest(_)
        | Wire::PutConfig(_)
        | Wire::SetReplicationFactor(_) => {
            return Err(WireError::WrongGroup { belongs: "control" });
        }
    })
}

fn decode_append(it: v1::AppendCommand) -> Result<AppendCommand, WireError> {
    let grant = |g: v1::ExpressGrant| AppendTimeLeaseGrant {
        number: g.item,
        session: LeaseSessionId(g.session),
        deadline: Timestamp(g.deadline_ms),
    };
    Ok(AppendCommand {
        facts: decode_envelope(require_field(it.facts, "append.facts")?)?,
        expires: Timestamp(it.expires_ms),
        delay_notice_at: optional_timestamp(it.notice_ms),
        express_grants: it.grant_to.into_iter().map(grant).collect(),
        due: optional_timestamp(it.due_ms),
    })
}

/// Converts message metadata without checking size limits, which request validation enforces.
pub(super) fn decode_envelope(it: v1::MessageFacts) -> Result<MessageEnvelope, WireError> {
    let priority = i8::try_from(it.priority)
        .map_err(|_| field_error("priority", "expected a value from -9 to 9"))?;
    let digest = Digest(to_array(&it.digest, "digest")?);
    let annotations = Annotations {
        submitter_tenant: intern::text(&it.submitter_tenant),
        labels: events::EventLabels::from_wire(it.labels.as_ref()),
        original_sender: intern::text(&it.original_sender),
    };
    let options = SendOptions {
        annotations: (annotations != Annotations::default()).then(|| Arc::new(annotations)),
        idempotency: it.idempotency.map(decode_idempotency).transpose()?,
        not_before: optional_timestamp(it.not_before_ms),
    };
    Ok(MessageEnvelope {
        message: ulid(&it.message)?,
        tenant: intern::text(&it.tenant),
        class: intern::text(&it.class),
        priority,
        return_path: it.return_path.into(),
        items: try_map_all(it.items, decode_item_envelope)?,
        size: it.size,
        digest,
        head: it.head.map(decode_head_digest).transpose()?,
        header_size: it.header_size,
        eight_bit: it.eight_bit,
        smtputf8: it.smtputf8,
        chunks: it.chunks,
        origin: Arc::new(it.origin.map(decode_origin).unwrap_or_default()),
        trace_context: it.trace_context.into(),
        arrived: Timestamp(it.arrived_ms),
        dsn: it.dsn.as_ref().map(|dsn| Arc::new(dsn.into())),
        options,
    })
}

fn decode_idempotency(it: v1::Idempotency) -> Result<Idempotency, WireError> {
    Ok(Idempotency {
        key: IdempotencyKey(to_array(&it.key, "idempotency.key")?),
        request_digest: to_array(&it.request_digest, "idempotency.request_digest")?,
    })
}

fn decode_head_digest(it: v1::HeadDigest) -> Result<PrependedHeaderDigest, WireError> {
    let digest = Digest(to_array(&it.digest, "head.digest")?);
    Ok(PrependedHeaderDigest {
        size: it.size,
        digest,
    })
}

fn decode_item_envelope(it: v1::ItemFacts) -> Result<ItemEnvelope, WireError> {
    let (mut dsn, mut original_recipients) = (Vec::new(), Vec::new());
    let mut recipients = Vec::with_capacity(it.recipients.len());
    for (number, to) in (0..).zip(it.recipients) {
        recipients.push(to.address.into());
        dsn.extend(to.dsn.map(|dsn| (number, Arc::new((&dsn).into()))));
        if !to.original_address.is_empty() {
            original_recipients.push((number, to.original_address.into()));
        }
    }
    Ok(ItemEnvelope {
        destination: intern::destination(&it.destination),
        recipients,
        owner: it.owner.map(|owner| Arc::new(self::owner(&owner))),
        hold: Some(it.hold)
            .filter(|hold| !hold.is_empty())
            .map(Into::into),
        dsn,
        return_path: it.return_path.map(Into::into),
        original_recipients,
        failure: it.failure.map(decode_item_failure).transpose()?,
        is_archive: it.is_archive,
    })
}

fn decode_item_failure(it: v1::ItemFailure) -> Result<Arc<queue::ItemFailure>, WireError> {
    Ok(Arc::new(queue::ItemFailure {
        code: decode_reply_code(it.code)?,
        enhanced: intern::text(&it.enhanced),
        text: it.text.into(),
    }))
}

fn decode_reply_code(code: u32) -> Result<u16, WireError> {
    let valid = u16::try_from(code).ok().filter(|code| *code < 1000);
    valid.ok_or_else(|| field_error("code", format!("invalid SMTP reply code {code}")))
}

fn owner(it: &v1::Owner) -> MailOwner {
    MailOwner {
        tenant: intern::text(&it.tenant),
        class: intern::text(&it.class),
        principal: intern::text(&it.principal),
    }
}

fn decode_reported_item(it: v1::ReportedItem) -> DsnItemRecipients {
    let (number, recipients) = (it.number, it.recipients);
    DsnItemRecipients { number, recipients }
}

fn decode_origin(it: v1::Origin) -> MessageOrigin {
    MessageOrigin {
        message_id: it.message_id,
        tag: it.tag,
        meta: it.meta,
        client_address: it.client_address,
        helo: it.helo,
        principal: it.principal,
        listener: it.listener,
        tls_version: it.tls_version,
        tls_cipher: it.tls_cipher,
        edge: it.edge,
    }
}

fn decode_open_session(it: v1::OpenSessionCommand) -> Result<OpenSession, WireError> {
    Ok(OpenSession {
        node: it.node.into(),
        incarnation: to_array(&it.incarnation, "incarnation")?,
        boot_id: it.boot_id.into(),
        final_dot_sent: try_map_all(it.past_dot, |id| decode_item_id(Some(id)))?,
        handed_back: try_map_all(it.handed_back, |id| decode_item_id(Some(id)))?,
        retry_at: Timestamp(it.retry_ms),
        sequence: it.sequence,
    })
}

fn decode_grant_batch(it: v1::GrantBatch) -> Result<LeaseGrantBatch, WireError> {
    let items = try_map_all(it.items, |grant| {
        Ok((decode_item_id(grant.item)?, Timestamp(grant.deadline_ms)))
    })?;
    Ok(LeaseGrantBatch {
        session: LeaseSessionId(it.session),
        items,
    })
}

fn decode_settle_item(it: v1::SettleItem) -> Result<ItemDeliveryReport, WireError> {
    Ok(ItemDeliveryReport {
        item: decode_item_id(it.item)?,
        token: LeaseToken(it.token),
        session: LeaseSessionId(it.session),
        release: it.release,
        results: try_map_all(it.results, decode_recipient_result)?,
        retry_at: optional_timestamp(it.retry_ms),
        give_up: it.give_up,
        reports: try_map_all(it.reports, decode_queued_dsn)?,
        forward: match it.forward_to.as_str() {
            "" => None,
            to => Some(Box::new(queue::Forward {
                to: to.into(),
                items: try_map_all(it.forwarded_items, decode_item_envelope)?,
            })),
        },
    })
}

pub(super) fn decode_recipient_result(
    it: v1::RecipientResult,
) -> Result<RecipientResult, WireError> {
    let verdict = match v1::Verdict::try_from(it.verdict) {
        Ok(v1::Verdict::Delivered) => DeliveryVerdict::Delivered,
        Ok(v1::Verdict::Deferred) => DeliveryVerdict::Deferred,
        Ok(v1::Verdict::Failed) => DeliveryVerdict::Failed,
        Ok(v1::Verdict::Unspecified) | Err(_) => {
            return Err(field_error(
                "verdict",
                format!("unknown value {}", it.verdict),
            ));
        }
    };
    Ok(RecipientResult {
        recipient: it.recipient,
        verdict,
        code: decode_reply_code(it.code)?,
        enhanced: intern::text(&it.enhanced),
        text: it.text.into(),
        remote_host: intern::text(&it.remote_host),
        remote_address: intern::text(&it.remote_address),
        tls: intern::text(&it.tls),
        connect_ms: it.connect_ms,
        total_ms: it.total_ms,
        dkim_selectors: it
            .dkim_selectors
            .iter()
            .map(|name| intern::text(name))
            .collect(),
        never_reached: it.never_reached,
        ambiguous: it.ambiguous,
        dsn_passed: it.dsn_passed,
        smart_host: it.smart_host,
        reason: events::Reason::from_number(it.reason),
        suppressed: it.suppressed,
        source_address: intern::text(&it.source_address),
    })
}

fn decode_queued_dsn(it: v1::ReportFacts) -> Result<QueuedDsn, WireError> {
    Ok(QueuedDsn {
        facts: decode_envelope(require_field(it.facts, "report.facts")?)?,
        offset: it.offset,
        expires: Timestamp(it.expires_ms),
    })
}

fn decode_admin_action(action: i32) -> Result<AdminAction, WireError> {
    match v1::AdminAction::try_from(action) {
        Ok(v1::AdminAction::Hold) => Ok(AdminAction::Hold),
        Ok(v1::AdminAction::Release) => Ok(AdminAction::Release),
        Ok(v1::AdminAction::Retry) => Ok(AdminAction::Retry),
        Ok(v1::AdminAction::Drop) => Ok(AdminAction::Drop),
        Ok(v1::AdminAction::Unspecified) | Err(_) => {
            Err(field_error("action", format!("unknown value {action}")))
        }
    }
}
