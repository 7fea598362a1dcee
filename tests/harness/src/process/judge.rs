//! Compares acknowledged messages with delivered ones.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use message::Digest;

use super::client::{LoadGenerator, SubmissionAttempt, SubmissionOutcome};
use super::pick_by_test_size;
use super::sink::{FakeNextHop, ReceivedMessage};

/// Window after the next hop's 250 in which killing a delivery node may cause a duplicate. The node
/// reports the delivery to the queue within 5 ms, plus at most one election, so a duplicate after a
/// later kill is a bug. A busy machine gets the lifetime of a lease session.
fn duplicate_risk_window() -> Duration {
    Duration::from_secs(pick_by_test_size(30, 10))
}

/// Records that a delivery node was killed.
#[derive(Clone, Debug)]
pub struct KilledNode {
    /// The node's EHLO name.
    pub hostname: String,
    /// Time of the kill.
    pub at: Instant,
}

/// Summary of what happened to a client's messages.
#[derive(Debug, Default)]
pub struct DeliverySummary {
    /// Number of messages that got 250.
    pub acked: usize,
    /// Number of attempts whose final reply the client never received.
    pub unknown: usize,
    /// Number of duplicates caused by the client resending after a lost 250.
    pub resent: usize,
    /// Number of duplicates caused by a delivery node dying after the final dot, before it reported
    /// the delivery to the queue.
    pub redelivered: usize,
    /// IDs of messages that got 250 but never arrived.
    pub lost: Vec<u64>,
    /// Messages that arrived with altered content.
    pub damaged: Vec<String>,
    /// Duplicates explained by neither a lost 250 nor a killed node.
    pub unexplained: Vec<String>,
    /// Count of each rejection text.
    pub refusals: BTreeMap<String, usize>,
}

impl fmt::Display for DeliverySummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "acked {}, lost {}, damaged {}; duplicates: {} by the client after {} lost replies, {} by killed delivery \
             nodes, {} unexplained; refusals {:?}",
            self.acked,
            self.lost.len(),
            self.damaged.len(),
            self.resent,
            self.unknown,
            self.redelivered,
            self.unexplained.len(),
            self.refusals
        )
    }
}

impl DeliverySummary {
    /// Describes the violation, if any: a lost or altered message, an unexplained duplicate, or a
    /// permanent rejection.
    pub fn describe_violation(&self) -> Option<String> {
        let clean = self.lost.is_empty() && self.damaged.is_empty() && self.unexplained.is_empty();
        if !clean {
            return Some(format!("{self}\n{self:#?}"));
        }
        let permanent = self.refusals.keys().find(|text| text.starts_with('5'));
        permanent.map(|text| format!("nothing here is refused for good, and was with {text}"))
    }

    /// Panics if a message was lost, altered, permanently rejected or duplicated without
    /// explanation.
    pub fn assert_ok(&self) {
        if let Some(fault) = self.describe_violation() {
            panic!("{fault}");
        }
    }
}

/// Compares a client's submission attempts with the messages that the fake next hops received.
/// `killed` lists the delivery node kills that may explain duplicates.
pub fn check_delivery(
    client: &LoadGenerator,
    sinks: &[&FakeNextHop],
    killed: &[KilledNode],
) -> DeliverySummary {
    let mut copies: HashMap<u64, Vec<ReceivedMessage>> = HashMap::new();
    for sink in sinks {
        for (id, more) in sink.received_by_message_id() {
            copies.entry(id).or_default().extend(more);
        }
    }
    let mut tally = DeliverySummary {
        refusals: client.attempt_log.rejection_counts(),
        ..DeliverySummary::default()
    };
    for (id, attempts) in client.attempt_log.attempts() {
        let own = copies.remove(&id).unwrap_or_default();
        tally_message(&mut tally, id, &attempts, &own, client, killed);
    }
    // Messages still left in `copies` were sent by other clients, so they are ignored.
    tally
}

/// Checks that each message of clients that use idempotency keys was queued at most once: all its
/// acknowledgements and delivered copies must name the same queue ID. An acknowledged message must
/// have arrived. Returns the number of acknowledged messages.
///
/// # Errors
/// Names the first message that was lost, queued twice or permanently refused.
pub fn check_queued_once(clients: &[&LoadGenerator], sink: &FakeNextHop) -> Result<usize> {
    let mut acked: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
    for (id, attempts) in clients.iter().flat_map(|one| one.attempt_log.attempts()) {
        let queue_ids = acked.entry(id).or_default();
        for attempt in attempts {
            if let SubmissionOutcome::Refused(text) = &attempt.outcome {
                let is_temporary = text.starts_with("503") || text.starts_with("504");
                ensure!(is_temporary, "message {id} was refused with {text}");
            }
            queue_ids.extend(attempt.queued_as);
        }
    }
    let copies = sink.received_by_message_id();
    for (id, acked) in &acked {
        let arrived = copies.get(id).into_iter().flatten().map(received_queue_id);
        let arrived: Result<BTreeSet<String>, String> = arrived.collect();
        let arrived = arrived.map_err(|reason| anyhow!("message {id}: {reason}"))?;
        ensure!(
            arrived.len() <= 1 && acked.is_subset(&arrived),
            "message {id} was acknowledged as {acked:?} and arrived as {arrived:?}"
        );
    }
    Ok(acked.values().filter(|ids| !ids.is_empty()).count())
}

fn tally_message(
    tally: &mut DeliverySummary,
    id: u64,
    attempts: &[SubmissionAttempt],
    copies: &[ReceivedMessage],
    client: &LoadGenerator,
    killed: &[KilledNode],
) {
    let count =
        |outcome: SubmissionOutcome| attempts.iter().filter(|a| a.outcome == outcome).count();
    let (acked, unknown) = (
        count(SubmissionOutcome::Acked),
        count(SubmissionOutcome::Unknown),
    );
    tally.acked += acked;
    tally.unknown += unknown;
    let sent = client.load.message_content(id);
    let mut by_message: BTreeMap<String, Vec<&ReceivedMessage>> = BTreeMap::new();
    for copy in copies {
        match verify_received_message(copy, &sent) {
            Ok(ulid) => by_message.entry(ulid).or_default().push(copy),
            Err(reason) => tally.damaged.push(format!("{id}: {reason}")),
        }
    }
    // The acknowledged message itself must arrive; a copy from another attempt does not count.
    let promised = attempts.iter().filter_map(|a| a.queued_as.as_ref());
    let missing = promised.filter(|ulid| !by_message.contains_key(*ulid));
    tally.lost.extend(missing.map(|_| id));
    // Each transaction creates one queued message, so any beyond the 250s must come from lost
    // replies.
    let resent = by_message.len().saturating_sub(1);
    if by_message.len() > acked + unknown {
        tally.unexplained.push(format!(
            "{id}: {} messages from {acked} 250s and {unknown} lost replies",
            by_message.len()
        ));
    }
    tally.resent += resent;
    for (ulid, mut same) in by_message {
        same.sort_by_key(|copy| copy.at);
        for copy in same.iter().take(same.len() - 1) {
            let excuse = killed.iter().any(|k| {
                k.hostname == copy.ehlo_name
                    && copy.data_at <= k.at
                    && k.at.saturating_duration_since(copy.at) < duplicate_risk_window()
            });
            if excuse {
                tally.redelivered += 1
            } else {
                tally.unexplained.push(format!(
                    "{id} ({ulid}): delivered {} times, first by {}, then {:?} later",
                    same.len(),
                    copy.ehlo_name,
                    same.last().map(|last| last.at - copy.at)
                ))
            }
        }
    }
}

/// Checks that `sent` follows the `Received` field unchanged, and returns the field's ULID.
fn verify_received_message(copy: &ReceivedMessage, sent: &[u8]) -> Result<String, String> {
    if copy.rest_len_and_digest != (sent.len(), Digest::compute(sent)) {
        return Err(format!(
            "{} octets after its trace field for {} sent, or others: {}",
            copy.rest_len_and_digest.0,
            sent.len(),
            copy.prefix_text(0..800)
        ));
    }
    received_queue_id(copy)
}

/// Returns the ULID in the relay's `Received` field.
fn received_queue_id(copy: &ReceivedMessage) -> Result<String, String> {
    let trace = copy.prefix_text(copy.received_field.clone());
    let lines: Vec<&str> = trace.split_inclusive("\r\n").collect();
    let folded = |line: &str| line.starts_with([' ', '\t']) && line.ends_with("\r\n");
    let is_trace = lines
        .first()
        .is_some_and(|l| l.starts_with("Received: from "))
        && lines.iter().skip(1).all(|line| folded(line));
    let mut words = trace.split_whitespace();
    let ulid = words.by_ref().skip_while(|word| *word != "id").nth(1);
    match ulid {
        Some(ulid) if is_trace => Ok(ulid.trim_end_matches(';').to_owned()),
        _ => Err(format!("before it stands: {trace}")),
    }
}
