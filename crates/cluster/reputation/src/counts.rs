//! One sender's recent recipients, bounces and complaints, and whether they pass a threshold.

use resource::document::ReputationBody;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The time over which the rates are computed, in ms. Mailbox providers also judge by the day.
pub const WINDOW_MS: u64 = 24 * HOUR_MS;
/// The time over which a second, short-term bounce rate is computed, in ms. In the daily rate, a
/// busy sender's earlier good mail would hide a burst of bounces for hours.
const BURST_WINDOW_MS: u64 = 5 * MINUTE_MS;

/// The counts of one period, or a sum of periods.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Counts {
    /// The start of the period, in ms since the Unix epoch.
    #[prost(uint64, tag = "1")]
    pub start_ms: u64,
    /// Recipients that a next hop accepted, or rejected as unknown.
    #[prost(uint64, tag = "2")]
    pub recipients: u64,
    /// Recipients whose address or domain does not exist.
    #[prost(uint64, tag = "3")]
    pub bounces: u64,
    /// Recipients who reported the mail as spam.
    #[prost(uint64, tag = "4")]
    pub complaints: u64,
}

impl Counts {
    fn add(&mut self, other: &Counts) {
        self.recipients += other.recipients;
        self.bounces += other.bounces;
        self.complaints += other.complaints;
    }

    /// Returns the bounces as a percentage of the recipients.
    pub fn bounce_percent(&self) -> f64 {
        self.percent(self.bounces)
    }

    /// Returns the complaints as a percentage of the recipients.
    pub fn complaint_percent(&self) -> f64 {
        self.percent(self.complaints)
    }

    fn percent(&self, count: u64) -> f64 {
        100.0 * count as f64 / self.recipients.max(count).max(1) as f64
    }
}

/// One sender's counts by hour and by minute, as they are stored in its record.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SenderCounts {
    /// The hours of the last [`WINDOW_MS`] that have counts.
    #[prost(message, repeated, tag = "1")]
    hours: Vec<Counts>,
    /// The minutes of the last [`BURST_WINDOW_MS`] that have counts.
    #[prost(message, repeated, tag = "2")]
    minutes: Vec<Counts>,
    /// When the sender's last hold ended, in ms since the Unix epoch, or 0. Mail that was accepted
    /// before then does not count, so releasing it cannot cause a new hold.
    #[prost(uint64, tag = "3")]
    pub counted_from_ms: u64,
    /// A copy of the thresholds in effect. Tenants and the kubectl plugin need it to show a
    /// sender's state, because they may not read the config.
    #[prost(message, optional, tag = "4")]
    pub thresholds: Option<ReputationBody>,
}

impl SenderCounts {
    /// Returns empty counts that ignore mail accepted before `counted_from_ms`.
    pub(crate) fn starting_at(counted_from_ms: u64) -> SenderCounts {
        SenderCounts {
            counted_from_ms,
            ..SenderCounts::default()
        }
    }

    /// Adds `counts` to the periods that contain its `start_ms`.
    pub(crate) fn add(&mut self, counts: &Counts, now_ms: u64) {
        for (periods, length_ms, window_ms) in [
            (&mut self.hours, HOUR_MS, WINDOW_MS),
            (&mut self.minutes, MINUTE_MS, BURST_WINDOW_MS),
        ] {
            let start_ms = counts.start_ms.min(now_ms) / length_ms * length_ms;
            match periods.iter_mut().rfind(|it| it.start_ms == start_ms) {
                Some(period) => period.add(counts),
                None => {
                    periods.push(Counts {
                        start_ms,
                        ..*counts
                    });
                    periods.retain(|period| is_within(period, window_ms, now_ms));
                }
            }
        }
    }

    /// Returns the sum over the last 24 hours.
    pub fn last_day(&self, now_ms: u64) -> Counts {
        sum(&self.hours, WINDOW_MS, now_ms)
    }

    /// Describes the threshold that the sender has passed, if any.
    pub fn excess(&self, now_ms: u64) -> Option<String> {
        let limits = self.thresholds?;
        let minimum = u64::from(limits.min_recipients);
        let day = self.last_day(now_ms);
        let burst = sum(&self.minutes, BURST_WINDOW_MS, now_ms);
        let describe = |count: u64, what: &str, of: Counts, time: &str, limit: f64| {
            (of.percent(count) > limit).then(|| {
                format!(
                    "{count} {what} for {} recipients in {time} ({:.2}%, threshold {limit}%)",
                    of.recipients,
                    of.percent(count)
                )
            })
        };
        let bounces =
            |of: Counts, time| describe(of.bounces, "bounces", of, time, limits.max_bounce_percent);
        if day.recipients < minimum {
            return None;
        }
        // The 5-minute rate applies only if the number of bounces (not of recipients) in that time
        // is at least `min_recipients`. The rate is checked all day, so with a small sample it
        // would eventually exceed the threshold by chance.
        bounces(day, "24 hours")
            .or_else(|| bounces(burst, "5 minutes").filter(|_| burst.bounces >= minimum))
            .or_else(|| {
                let limit = limits.max_complaint_percent;
                describe(day.complaints, "complaints", day, "24 hours", limit)
                    .filter(|_| day.complaints >= u64::from(limits.min_complaints))
            })
    }
}

/// Returns whether the period started in the last `window_ms`. Periods in the future come from a
/// wrong clock and are excluded, because keeping them would let the record grow without limit.
fn is_within(period: &Counts, window_ms: u64, now_ms: u64) -> bool {
    period.start_ms + window_ms > now_ms && period.start_ms <= now_ms + MINUTE_MS
}

fn sum(periods: &[Counts], window_ms: u64, now_ms: u64) -> Counts {
    let mut total = Counts::default();
    let recent = periods.iter().filter(|it| is_within(it, window_ms, now_ms));
    recent.for_each(|period| total.add(period));
    total
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    const NOW_MS: u64 = 1_000 * WINDOW_MS;

    /// Builds a sender's counts. Each row has an age in minutes, followed by the numbers of
    /// recipients, bounces and complaints.
    fn sender_with(rows: &[[u64; 4]]) -> SenderCounts {
        let mut sender = SenderCounts::starting_at(0);
        sender.thresholds = Some(ReputationBody {
            max_bounce_percent: 5.0,
            max_complaint_percent: 0.3,
            min_recipients: 200,
            min_complaints: 10,
            ..ReputationBody::default()
        });
        for &[age, recipients, bounces, complaints] in rows {
            let counts = Counts {
                start_ms: NOW_MS - age * MINUTE_MS,
                recipients,
                bounces,
                complaints,
            };
            sender.add(&counts, NOW_MS);
        }
        sender
    }

    fn excess(rows: &[[u64; 4]]) -> String {
        sender_with(rows).excess(NOW_MS).unwrap_or_default()
    }

    #[test]
    fn a_rate_is_judged_only_above_its_minimum_volume() {
        assert_eq!(excess(&[[0, 199, 199, 199]]), "");
        assert_eq!(excess(&[[90, 100, 0, 0], [0, 100, 10, 9]]), "");
        assert_eq!(
            excess(&[[90, 100, 0, 0], [0, 100, 11, 0]]),
            "11 bounces for 200 recipients in 24 hours (5.50%, threshold 5%)"
        );
        assert!(excess(&[[90, 3_000, 0, 10]]).starts_with("10 complaints for 3000"));
        assert_eq!(excess(&[[90, 4_000, 0, 10]]), "");
    }

    #[test]
    fn good_mail_does_not_hide_a_burst() {
        let good = [600, 1_000_000, 0, 0];
        assert!(excess(&[good, [1, 300, 200, 0]]).contains("in 5 minutes"));
        assert_eq!(excess(&[good, [1, 300, 199, 0]]), "");
        assert_eq!(excess(&[good, [1, 5_000, 200, 0]]), "");
        assert_eq!(excess(&[good, [6, 300, 200, 0]]), "");
    }

    #[test]
    fn counts_expire_and_fit_in_a_record() {
        let large = 1 << 40;
        let rows: Vec<_> = (0..3_000).map(|age| [age, large, large, large]).collect();
        let sender = sender_with(&rows);
        assert!(sender.encoded_len() < crate::store::COUNTS_BYTES_MAX);
        assert!(sender.excess(NOW_MS).is_some());
        assert_eq!(sender.excess(NOW_MS + WINDOW_MS), None);
    }
}
