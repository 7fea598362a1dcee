//! The events of an entry. Deriving them reads rows and changes none.
//!
//! Each recipient gets one `AcceptedPut` and one final event. Only a success that `corrects` a
//! failure can follow that.

use std::sync::Arc;

use events::{Acceptance, Attempt, Detail, Event, EventId, Kind};

use crate::apply::Shard;
use crate::planted::{Mutation, planted};
use crate::{
    Item, ItemId, ItemState, LeaseSessionId, Message, Recipient, RecipientId, RecipientResult,
    SettleItem, Timestamp, Verdict,
};

/// Collects the events of one entry.
pub(crate) struct Recorder<'a> {
    shard: u32,
    events: &'a mut Vec<Event>,
    /// Where this entry's events begin.
    first: usize,
    /// Cache of the last session's node name. An entry's settles usually share one session.
    node: Option<(LeaseSessionId, Arc<str>)>,
}

impl<'a> Recorder<'a> {
    pub(crate) fn new(shard: u32, events: &'a mut Vec<Event>) -> Self {
        Recorder {
            shard,
            first: events.len(),
            events,
            node: None,
        }
    }
}

/// The item that events are about.
pub(crate) type Subject<'a> = (ItemId, &'a Item, &'a Message);

impl RecipientResult {
    /// Returns the result without its event-only fields, so that an in-memory row equals one read
    /// from disk.
    pub(crate) fn stored(&self) -> RecipientResult {
        RecipientResult {
            smart_host: false,
            reason: None,
            suppressed: false,
            ..self.clone()
        }
    }
}

impl Shard<'_> {
    /// Gives the event its id and time, and records it.
    pub(crate) fn push_event(&mut self, mut event: Event) {
        let Some(recorder) = &mut self.recorder else {
            return;
        };
        let number = (recorder.events.len() - recorder.first) as u32;
        event.id = EventId {
            shard: recorder.shard,
            index: self.index,
            number,
        };
        event.time_ms = self.now.0;
        recorder.events.push(event);
    }

    pub(crate) fn record_accepted(&mut self, subject: Subject<'_>, recipients: &[Arc<str>]) {
        let (_, item, message) = subject;
        if self.recorder.is_none() || (message.is_report && planted(Mutation::ReportWithoutEvent)) {
            return;
        }
        let origin = &message.origin;
        let detail = Detail::Acceptance(Acceptance {
            size: message.size,
            client_address: origin.client_address.as_str().into(),
            principal: item.principal(message).into(),
            listener: origin.listener.as_str().into(),
            tls: origin.tls_version.as_str().into(),
            is_report: message.is_report,
        });
        let shared = std::iter::repeat_n(
            (Arc::<str>::from(origin.edge.as_str()), detail),
            recipients.len(),
        );
        for (address, (node, detail)) in recipients.iter().zip(shared) {
            self.record(subject, Kind::Accepted, address, node, detail);
        }
        if let ItemState::Held { reason } = &item.state {
            self.record_action(subject, Kind::Held, "", reason);
        }
    }

    /// Records the event for an accepted result. The item's attempt count does not include this
    /// attempt yet.
    pub(crate) fn record_result(
        &mut self,
        subject: Subject<'_>,
        session: LeaseSessionId,
        result: &RecipientResult,
        corrects: bool,
    ) {
        if self.recorder.is_none() {
            return;
        }
        let (id, item, _) = subject;
        let key = RecipientId {
            item: id,
            number: result.recipient,
        };
        let Some(row) = self.rows.recipients().get(&key) else {
            return;
        };
        let kind = match result.verdict {
            Verdict::Delivered if result.smart_host => Kind::Relayed,
            Verdict::Delivered => Kind::Delivered,
            Verdict::Deferred if planted(Mutation::DeferralEventFinal) => Kind::Bounced,
            Verdict::Deferred => Kind::Deferred,
            Verdict::Failed if result.suppressed => Kind::Suppressed,
            Verdict::Failed => Kind::Bounced,
        };
        let mut attempt = attempt(result, attempt_count(item).saturating_add(1));
        attempt.corrects = corrects;
        let node = self.node_of(session);
        self.record(subject, kind, &row.address, node, Detail::Attempt(attempt));
    }

    /// Records that a lease ended without a result.
    pub(crate) fn record_lost_attempt(&mut self, subject: Subject<'_>) {
        let (_, item, _) = subject;
        let ItemState::Leased { session, .. } = item.state else {
            return;
        };
        for (_, row) in self.open_recipients(subject) {
            let detail = Detail::Attempt(Attempt {
                number: attempt_count(item).saturating_add(1),
                text: "the delivery node reported no result; the message may have been sent".into(),
                ambiguous: true,
                ..Attempt::default()
            });
            let node = self.node_of(session);
            self.record(subject, Kind::Deferred, &row.address, node, detail);
        }
    }

    /// Adds the time of the next attempt to the deferrals that were just recorded for this item.
    pub(crate) fn record_retry(&mut self, id: ItemId, due: Timestamp) {
        let Some(recorder) = &mut self.recorder else {
            return;
        };
        let latest = recorder.events[recorder.first..].iter_mut().rev();
        for event in
            latest.take_while(|event| (event.message, event.item) == (id.message, id.number))
        {
            if let (Kind::Deferred, Detail::Attempt(attempt)) = (event.kind, &mut event.detail) {
                attempt.retry_ms = due.0;
            }
        }
    }

    /// Records the expiry of the unfinished recipients, by a timer or after the attempt in
    /// `settle`.
    pub(crate) fn record_expired(&mut self, subject: Subject<'_>, settle: Option<&SettleItem>) {
        let (_, item, _) = subject;
        let results = settle.map_or(&[][..], |settle| &settle.results[..]);
        let number = attempt_count(item).saturating_add(u32::from(!results.is_empty()));
        for (position, row) in self.open_recipients(subject) {
            let last = results
                .iter()
                .rfind(|result| result.recipient == position)
                .or(row.result.as_ref());
            let detail = last.map_or(Detail::None, |last| Detail::Attempt(attempt(last, number)));
            let node = settle
                .map(|settle| self.node_of(settle.session))
                .unwrap_or_default();
            self.record(subject, Kind::Expired, &row.address, node, detail);
        }
    }

    /// Records that the open recipients are held, released or dropped.
    pub(crate) fn record_action(
        &mut self,
        subject: Subject<'_>,
        kind: Kind,
        actor: &str,
        reason: &str,
    ) {
        if kind == Kind::Held && planted(Mutation::HoldWithoutEvent) {
            return;
        }
        for (_, row) in self.open_recipients(subject) {
            let detail = Detail::Action {
                actor: actor.into(),
                reason: reason.into(),
            };
            self.record(subject, kind, &row.address, Arc::default(), detail);
        }
    }

    fn record(
        &mut self,
        subject: Subject<'_>,
        kind: Kind,
        recipient: &Arc<str>,
        node: Arc<str>,
        detail: Detail,
    ) {
        let (id, item, message) = subject;
        self.push_event(Event {
            id: EventId::default(),
            time_ms: 0,
            kind,
            message: id.message,
            item: id.number,
            recipient: recipient.clone(),
            sender: message.return_path.clone(),
            message_id: message.origin.message_id.as_str().into(),
            tenant: item.tenant(message).clone(),
            class: item.class(message).clone(),
            accepted_ms: message.appended.0,
            node,
            detail,
        });
    }

    /// The recipients without a final event, with their positions. It reads nothing if no events
    /// are wanted.
    fn open_recipients(&mut self, (id, item, _): Subject<'_>) -> Vec<(u32, Arc<Recipient>)> {
        // The row of an expired recipient is not marked as ended if the sender requested no bounce.
        if self.recorder.is_none() || item.recipients_left == 0 {
            return Vec::new();
        }
        let rows = self.rows.recipients();
        (0..item.recipients)
            .filter_map(|number| Some((number, rows.get(&RecipientId { item: id, number })?)))
            .filter(|(_, row)| !row.is_ended())
            .collect()
    }

    /// The name of a session's node; empty if the session has ended.
    fn node_of(&mut self, session: LeaseSessionId) -> Arc<str> {
        let Some(recorder) = &mut self.recorder else {
            return Arc::default();
        };
        if let Some((_, node)) = recorder.node.as_ref().filter(|(of, _)| *of == session) {
            return node.clone();
        }
        let node = self
            .rows
            .sessions()
            .get(&session)
            .map(|row| row.node.clone())
            .unwrap_or_default();
        recorder.node = Some((session, node.clone()));
        node
    }
}

/// Returns the number of attempts so far. Attempts that reached no host count only until one does.
fn attempt_count(item: &Item) -> u32 {
    item.attempts.saturating_add(item.unreached)
}

fn attempt(result: &RecipientResult, number: u32) -> Attempt {
    Attempt {
        number,
        host: result.remote_host.clone(),
        address: result.remote_address.clone(),
        tls: result.tls.clone(),
        code: result.code,
        enhanced: result.enhanced.clone(),
        text: result.text.clone(),
        reason: result.reason,
        smart_host: result.smart_host,
        duration_ms: result.total_ms,
        retry_ms: 0,
        ambiguous: result.ambiguous,
        corrects: false,
    }
}
