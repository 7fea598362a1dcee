//! Conversions from the queue's types to protobuf.

use bytes::Bytes;
use message::Ulid;
use proto::v1::{self, log_entry::Command as Wire};
use queue::{
    AdminAction, AdminItemsCommand, AppendCommand, Command, DeliveryVerdict, ItemDeliveryReport,
    ItemId, ItemTimerCommand, LeaseBatch, LeaseGrantBatch, LogEntry, MessageEnvelope,
    MessageOrigin, OpenSession, QueuedDsn, RecipientResult, Timestamp,
};

pub(super) fn encode_log_entry(facts: &LogEntry) -> v1::LogEntry {
    v1::LogEntry {
        version: facts.command.min_version(),
        cluster_time_ms: facts.time.0,
        clock_offset_ms: 0,
        command: Some(command(&facts.command)),
    }
}

fn command(command: &Command) -> Wire {
    match command {
        Command::Append(it) => Wire::Append(encode_append(it)),
        Command::BodyChunk { message, seq, size } => Wire::BodyChunk(v1::BodyChunkCommand {
            message: ulid(*message),
            seq: *seq,
            size: *size,
        }),
        Command::ExpireUpload { messages } => Wire::ExpireUpload(v1::ExpireUploadCommand {
            messages: messages.iter().map(|id| ulid(*id)).collect(),
        }),
        Command::OpenSession(it) => Wire::OpenSession(encode_open_session(it)),
        Command::LeaseBatch(it) => Wire::Window(encode_lease_batch(it)),
        Command::ExpireSession { session, retry } => {
            Wire::ExpireSession(v1::ExpireSessionCommand {
                session: session.0,
                retry_ms: retry.0,
            })
        }
        Command::Settle(items) => Wire::Settle(v1::SettleCommand {
            items: items.iter().map(encode_settle_item).collect(),
        }),
        Command::ItemTimerCommand(it) => Wire::ItemTimer(encode_item_timer(it)),
        Command::Report(it) => Wire::Report(v1::ReportCommand {
            message: ulid(it.message),
            delayed: it.delayed,
            items: it.items.iter().map(encode_reported_item).collect(),
            reports: it.reports.iter().map(encode_queued_dsn).collect(),
        }),
        Command::Admin(it) => Wire::Admin(encode_admin_command(it)),
        Command::Records(it) => Wire::Records(super::records::to_wire(it)),
        Command::Note { actor, text } => Wire::Note(v1::NoteCommand {
            actor: actor.to_string(),
            text: text.to_string(),
        }),
        Command::SetVersion { version } => {
            Wire::SetVersion(v1::SetVersionCommand { version: *version })
        }
        Command::VerifyDigest { from, rows } => Wire::VerifyDigest(v1::VerifyDigestCommand {
            from: Bytes::copy_from_slice(from),
            rows: *rows,
        }),
    }
}

fn ulid(id: Ulid) -> Bytes {
    Bytes::copy_from_slice(&id.to_bytes())
}

pub(super) fn encode_item_id(id: &ItemId) -> v1::ItemRef {
    v1::ItemRef {
        message: ulid(id.message),
        number: id.number,
    }
}

/// Encodes `None` as 0, which is unambiguous because cluster time counts from the Unix epoch.
fn optional_timestamp_ms(at: Option<Timestamp>) -> u64 {
    at.map_or(0, |at| at.0)
}

fn encode_append(it: &AppendCommand) -> v1::AppendCommand {
    let grant = |g: &queue::AppendTimeLeaseGrant| v1::ExpressGrant {
        item: g.number,
        session: g.session.0,
        deadline_ms: g.deadline.0,
    };
    v1::AppendCommand {
        facts: Some(encode_envelope(&it.facts)),
        expires_ms: it.expires.0,
        notice_ms: optional_timestamp_ms(it.delay_notice_at),
        grant_to: it.express_grants.iter().map(grant).collect(),
        due_ms: optional_timestamp_ms(it.due),
    }
}

pub(super) fn encode_envelope(it: &MessageEnvelope) -> v1::MessageFacts {
    let annotations = it.options.annotations.as_deref();
    v1::MessageFacts {
        message: ulid(it.message),
        tenant: it.tenant.to_string(),
        class: it.class.to_string(),
        priority: i32::from(it.priority),
        return_path: it.return_path.to_string(),
        items: it.items.iter().map(encode_item_envelope).collect(),
        size: it.size,
        digest: Bytes::copy_from_slice(&it.digest.0),
        header_size: it.header_size,
        eight_bit: it.eight_bit,
        smtputf8: it.smtputf8,
        chunks: it.chunks,
        origin: Some(encode_origin(&it.origin)),
        trace_context: it.trace_context.to_string(),
        arrived_ms: it.arrived.0,
        head: it.head.as_ref().map(Into::into),
        dsn: it.dsn.as_deref().map(Into::into),
        labels: annotations.and_then(|it| it.labels.as_ref().map(|labels| labels.to_wire())),
        idempotency: it.options.idempotency.map(|it| v1::Idempotency {
            key: Bytes::copy_from_slice(&it.key.0),
            request_digest: Bytes::copy_from_slice(&it.request_digest),
        }),
        not_before_ms: optional_timestamp_ms(it.options.not_before),
        original_sender: annotations.map_or_else(String::new, |it| it.original_sender.to_string()),
        submitter_tenant: annotations
            .map_or_else(String::new, |it| it.submitter_tenant.to_string()),
    }
}

fn encode_item_envelope(it: &queue::ItemEnvelope) -> v1::ItemFacts {
    let recipients = it.recipients.iter().map(|to| v1::RecipientFacts {
        address: to.to_string(),
        dsn: None,
        original_address: String::new(),
    });
    let mut recipients: Vec<_> = recipients.collect();
    for (number, dsn) in &it.dsn {
        if let Some(recipient) = recipients.get_mut(*number as usize) {
            recipient.dsn = Some((&**dsn).into());
        }
    }
    for (number, original) in &it.original_recipients {
        if let Some(recipient) = recipients.get_mut(*number as usize) {
            recipient.original_address = original.to_string();
        }
    }
    v1::ItemFacts {
        destination: it.destination.as_str().to_owned(),
        recipients,
        owner: it.owner.as_ref().map(|owner| v1::Owner {
            tenant: owner.tenant.to_string(),
            class: owner.class.to_string(),
            principal: owner.principal.to_string(),
        }),
        hold: it.hold.as_deref().unwrap_or_default().to_owned(),
        return_path: it.return_path.as_deref().map(str::to_owned),
        failure: it.failure.as_ref().map(|failure| v1::ItemFailure {
            code: failure.code.into(),
            enhanced: failure.enhanced.to_string(),
            text: failure.text.to_string(),
        }),
        is_archive: it.is_archive,
    }
}

fn encode_reported_item(it: &queue::DsnItemRecipients) -> v1::ReportedItem {
    v1::ReportedItem {
        number: it.number,
        recipients: it.recipients.clone(),
    }
}

pub(super) fn encode_origin(it: &MessageOrigin) -> v1::Origin {
    v1::Origin {
        message_id: it.message_id.clone(),
        tag: it.tag.clone(),
        meta: it.meta.clone(),
        client_address: it.client_address.clone(),
        helo: it.helo.clone(),
        principal: it.principal.clone(),
        listener: it.listener.clone(),
        tls_version: it.tls_version.clone(),
        tls_cipher: it.tls_cipher.clone(),
        edge: it.edge.clone(),
    }
}

fn encode_open_session(it: &OpenSession) -> v1::OpenSessionCommand {
    v1::OpenSessionCommand {
        node: it.node.to_string(),
        incarnation: Bytes::copy_from_slice(&it.incarnation),
        boot_id: it.boot_id.to_string(),
        past_dot: it.final_dot_sent.iter().map(encode_item_id).collect(),
        handed_back: it.handed_back.iter().map(encode_item_id).collect(),
        retry_ms: it.retry_at.0,
        sequence: it.sequence,
    }
}

fn encode_lease_batch(it: &LeaseBatch) -> v1::WindowCommand {
    v1::WindowCommand {
        keepalives: it.keepalives.iter().map(|session| session.0).collect(),
        grants: it.grants.iter().map(encode_grant_batch).collect(),
        extends: it.extends.iter().map(encode_grant_batch).collect(),
    }
}

fn encode_grant_batch(it: &LeaseGrantBatch) -> v1::GrantBatch {
    let grant = |(id, deadline): &(ItemId, Timestamp)| v1::GrantItem {
        item: Some(encode_item_id(id)),
        deadline_ms: deadline.0,
    };
    v1::GrantBatch {
        session: it.session.0,
        items: it.items.iter().map(grant).collect(),
    }
}

fn encode_settle_item(it: &ItemDeliveryReport) -> v1::SettleItem {
    v1::SettleItem {
        item: Some(encode_item_id(&it.item)),
        token: it.token.0,
        session: it.session.0,
        release: it.release,
        results: it.results.iter().map(encode_recipient_result).collect(),
        retry_ms: optional_timestamp_ms(it.retry_at),
        reports: it.reports.iter().map(encode_queued_dsn).collect(),
        give_up: it.give_up,
        forward_to: it.forward.iter().map(|forward| &*forward.to).collect(),
        forwarded_items: (it.forward.iter().flat_map(|forward| &forward.items))
            .map(encode_item_envelope)
            .collect(),
    }
}

pub(super) fn encode_recipient_result(it: &RecipientResult) -> v1::RecipientResult {
    let verdict = match it.verdict {
        DeliveryVerdict::Delivered => v1::Verdict::Delivered,
        DeliveryVerdict::Deferred => v1::Verdict::Deferred,
        DeliveryVerdict::Failed => v1::Verdict::Failed,
    };
    v1::RecipientResult {
        recipient: it.recipient,
        verdict: verdict.into(),
        code: u32::from(it.code),
        enhanced: it.enhanced.to_string(),
        text: it.text.to_string(),
        remote_host: it.remote_host.to_string(),
        remote_address: it.remote_address.to_string(),
        tls: it.tls.to_string(),
        connect_ms: it.connect_ms,
        total_ms: it.total_ms,
        dkim_selectors: it
            .dkim_selectors
            .iter()
            .map(|name| name.to_string())
            .collect(),
        never_reached: it.never_reached,
        ambiguous: it.ambiguous,
        dsn_passed: it.dsn_passed,
        smart_host: it.smart_host,
        reason: it.reason.map_or(0, |reason| reason as u32),
        suppressed: it.suppressed,
        source_address: it.source_address.to_string(),
        forward_to: String::new(),
    }
}

fn encode_queued_dsn(it: &QueuedDsn) -> v1::ReportFacts {
    v1::ReportFacts {
        facts: Some(encode_envelope(&it.facts)),
        offset: it.offset,
        expires_ms: it.expires.0,
    }
}

fn encode_item_timer(it: &ItemTimerCommand) -> v1::ItemTimerCommand {
    v1::ItemTimerCommand {
        item: Some(encode_item_id(&it.item)),
        expire: it.expire,
        reports: it.reports.iter().map(encode_queued_dsn).collect(),
    }
}

fn encode_admin_command(it: &AdminItemsCommand) -> v1::AdminCommand {
    let action = match it.action {
        AdminAction::Hold => v1::AdminAction::Hold,
        AdminAction::Release => v1::AdminAction::Release,
        AdminAction::Retry => v1::AdminAction::Retry,
        AdminAction::Drop => v1::AdminAction::Drop,
    };
    v1::AdminCommand {
        action: action.into(),
        items: it.items.iter().map(encode_item_id).collect(),
        actor: it.actor.to_string(),
        reason: it.reason.to_string(),
        wall_ms: optional_timestamp_ms(it.wall_time),
    }
}
