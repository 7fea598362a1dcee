//! Brings all mail to its end. The relay's clock moves only while the relay has nothing to do, so
//! a slow machine expires nothing that a fast one would deliver.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use harness::wait::wait_for;
use serde_json::Value;

use super::{EXPIRY, Run};
use crate::finding::Rule;
use crate::model::{items, text};
use crate::names::TENANTS;
use crate::plan::{Client, Mail, Purpose, Recipient, Way};

const HOUR_SECONDS: i64 = 3600;
/// A jump of 20 seconds ends the delivery node's sessions. One of a minute counts as an outage,
/// which postpones expiry.
const TICK_SECONDS: i64 = 14;
const TICKS_PER_ROUND: usize = 22;
/// Mail, its bounce and the postmaster's notice can each take two lifetimes. This is twice as long.
const QUEUE_HOURS_MAX: i64 = 12;
/// The list of the queue does not always say that an item is blocked. An item that has been due for
/// this long counts as blocked. If it was only slow, it is sent later or left unjudged.
const STALLED_AFTER: Duration = Duration::from_secs(10);

impl Run<'_> {
    fn queued(&self) -> Result<Vec<Value>> {
        Ok(
            items(&self.relay.admin_json("queue list --limit 10000")?["items"])
                .cloned()
                .collect(),
        )
    }

    /// Sends a message through the spool directory and waits until it has left. The relay takes
    /// one user's files in order, so it has then tried all earlier ones.
    fn flush_spool(&mut self) -> Result<()> {
        let mut mail = Mail::new(
            self.next_mark(),
            Client::Network(TENANTS[0]),
            "ok-box@default.test".into(),
        );
        (mail.way, mail.purpose) = (Way::Sendmail, Purpose::Ordinary);
        mail.recipients
            .push(Recipient::plain("ok-flush@ops.test".into()));
        let before = self.relay.spooled()?;
        self.send_one(&mail)?;
        wait_for("a message to leave the spool directory", || {
            Ok(self
                .relay
                .spooled()?
                .iter()
                .all(|id| before.contains(id))
                .then_some(()))
        })
    }

    /// Waits until everything in the queue waits for a later time, and returns it.
    pub(super) fn settle(&mut self) -> Result<Vec<Value>> {
        let mut unchanged = (Vec::new(), Instant::now());
        let queued = wait_for("the queue to come to rest", || {
            self.relay.check_running()?;
            let queued = self.queued()?;
            let now_ms = self.relay.clock.now().as_millisecond();
            let is_busy = |item: &&Value| {
                item["state"] == "Leased"
                    || !is_at_rest(item, now_ms) && !self.stalled.contains(&attempt_of(item))
            };
            let busy: Vec<Value> = queued.iter().filter(is_busy).cloned().collect();
            let is_done = busy.is_empty();
            if busy != unchanged.0 {
                unchanged = (busy, Instant::now());
            } else if unchanged.1.elapsed() > STALLED_AFTER {
                self.stalled.extend(busy.iter().map(attempt_of));
            }
            Ok(is_done.then_some(queued))
        });
        queued.map_err(|error| error.context(format!("busy: {}", Value::from(unchanged.0))))
    }

    pub(super) fn drain(&mut self) -> Result<()> {
        for domain in self.paused.clone() {
            self.resume(domain)?;
        }
        if !self.relay.spooled()?.is_empty() {
            self.flush_spool()?;
        }
        self.collect_queue_views()?;
        self.release()?;
        for _ in 0..2 {
            self.settle()?;
            self.retry()?;
        }
        self.settle()?;
        // Moving the clock takes as long as all the rest, so only some runs do it.
        if self.recipe.part(EXPIRY, 40).is_some() && self.relay.clock.has_effect()? {
            self.end_stops("schedule");
            self.record.has_moved_clock = true;
            self.expire()?;
        } else {
            self.give_up()?;
        }
        self.collect_history()
    }

    fn expire(&mut self) -> Result<()> {
        self.expire_queue()?;
        for _ in 0..3 {
            if self.relay.spooled()?.is_empty() {
                return Ok(());
            }
            // A running relay would take the jump for a slow listing, and pause for hours.
            self.relay.kill();
            self.relay.clock.advance(HOUR_SECONDS + 60)?;
            self.relay.start(self.version())?;
            self.flush_spool()?;
            self.expire_queue()?;
        }
        let listing = self.relay.admin("sendmail -bp")?;
        for id in self.relay.spooled()? {
            let reason = listing
                .lines()
                .skip_while(|line| !line.starts_with(&id))
                .nth(1)
                .unwrap_or_default();
            self.find_stuck("spool", &id, format!("after three lifetimes: {reason}"));
        }
        Ok(())
    }

    fn expire_queue(&mut self) -> Result<()> {
        let end = self.relay.clock.seconds + QUEUE_HOURS_MAX * HOUR_SECONDS;
        loop {
            let queued = self.settle()?;
            if queued.is_empty() {
                return Ok(());
            }
            if self.relay.clock.seconds > end {
                for item in queued {
                    self.find_stuck("queue", text(&item["message"]), item.to_string());
                }
                return self.relay.admin("queue drop --all --yes").map(drop);
            }
            if queued.iter().any(|item| item["state"] == "Held") {
                self.release()?;
            }
            // Skip the time in which nothing can expire, except for the grace period of an outage.
            let first_expiry_ms = queued
                .iter()
                .filter_map(|item| item["expires_ms"].as_i64())
                .min();
            let idle =
                first_expiry_ms.unwrap_or(0) / 1000 - self.relay.clock.now().as_second() - 16 * 60;
            if idle > 10 * 60 {
                self.relay.clock.advance(idle)?;
            } else {
                (0..TICKS_PER_ROUND).try_for_each(|_| self.tick())?;
            }
        }
    }

    /// Advances the clock a little, and waits until the delivery node has renewed its sessions.
    fn tick(&mut self) -> Result<()> {
        let before = self.relay.metric("postroad_lease_requests_total")?;
        self.relay.clock.advance(TICK_SECONDS)?;
        wait_for("a sign of life from the delivery node", || {
            Ok((self.relay.metric("postroad_lease_requests_total")? > before).then_some(()))
        })
    }

    /// Returns the mark of the message with this ID, or the ID if the relay wrote the message.
    fn mark_of(&self, id: &str) -> String {
        self.record
            .submission(id)
            .map_or(id, |it| &it.mail.mark)
            .to_owned()
    }

    fn find_stuck(&mut self, place: &str, id: &str, detail: String) {
        let mark = self.mark_of(id);
        self.find(Rule::Stuck, place, &[&mark], detail);
        self.record.unfinished.extend([mark, id.to_owned()]);
    }

    /// Drops the mail that only time would end. It is not judged.
    fn give_up(&mut self) -> Result<()> {
        let queued = wait_for("the last bounces", || {
            let queued = self.settle()?;
            let is_done = queued.iter().all(|it| it["state"] != "Settled");
            if !is_done && self.relay.clock.has_effect()? {
                self.tick()?;
            }
            Ok(is_done.then_some(queued))
        })?;
        let ids = queued
            .iter()
            .map(|item| text(&item["message"]).to_owned())
            .chain(self.relay.spooled()?);
        let marks: Vec<String> = ids.flat_map(|id| [self.mark_of(&id), id]).collect();
        self.record.unfinished.extend(marks);
        self.relay.admin("queue drop --all --yes")?;
        self.settle().map(drop)
    }

    fn collect_queue_views(&mut self) -> Result<()> {
        for tenant in TENANTS {
            let list = self
                .relay
                .admin_json(&format!("queue list --tenant {tenant}"))?;
            self.record
                .views
                .extend(items(&list["items"]).map(|item| (tenant, item.clone())));
        }
        Ok(())
    }

    fn read_log(&self, filter: &str) -> Result<Vec<Value>> {
        let lines = self
            .relay
            .admin(&format!("log --since 7d -o json{filter}"))?;
        lines
            .lines()
            .map(|line| Ok(serde_json::from_str(line)?))
            .collect()
    }

    fn collect_history(&mut self) -> Result<()> {
        // The history is written in the background. It has caught up when it has the end of a last
        // message, and of all that have left the queue.
        let mut mail = Mail::new(self.next_mark(), Client::Outsider, String::new());
        mail.purpose = Purpose::Ordinary;
        mail.recipients
            .push(Recipient::plain("ok-last@ops.test".into()));
        self.send_one(&mail)?;
        let history = wait_for("the history to catch up", || {
            self.release()?;
            let history = self.read_log("")?;
            let is_last = |event: &Value| {
                event["final"] == true && text(&event["message_id"]).contains(&mail.mark)
            };
            let is_ready = history.iter().any(is_last) && is_complete(&history, &self.queued()?);
            Ok(is_ready.then_some(history))
        })?;
        history
            .into_iter()
            .for_each(|event| self.record.add_event(event));
        for tenant in TENANTS {
            let events = self.read_log(&format!(" --tenant {tenant}"))?;
            self.record
                .views
                .extend(events.into_iter().map(|event| (tenant, event)));
        }
        Ok(())
    }
}

/// Names the next attempt of a queue item.
fn attempt_of(item: &Value) -> String {
    format!("{} {} {}", item["message"], item["item"], item["attempts"])
}

/// Whether each message that has left the queue has a final event.
fn is_complete(history: &[Value], queued: &[Value]) -> bool {
    let ended = history
        .iter()
        .filter(|it| it["final"] == true)
        .chain(queued);
    let known: BTreeSet<&str> = ended.map(|it| text(&it["message"])).collect();
    let mut accepted = history.iter().filter(|it| it["kind"] == "accepted");
    accepted.all(|it| known.contains(text(&it["message"])))
}

/// Whether the relay will leave a queue item alone until its clock has moved.
fn is_at_rest(item: &Value, now_ms: i64) -> bool {
    let reason = text(&item["reason"]);
    let is_blocked = ["no DeliveryPool serves", "warm-up", "per day", "paused"]
        .iter()
        .any(|it| reason.contains(it));
    match text(&item["state"]) {
        "Held" => true,
        // A settled item waits for others of its message, to share a bounce with them.
        "Waiting" | "Settled" => {
            is_blocked
                || item["due_ms"]
                    .as_i64()
                    .is_some_and(|due| due > now_ms + 3000)
        }
        _ => false,
    }
}
