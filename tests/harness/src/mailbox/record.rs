//! What a scripted provider saw at all its hosts, and the figures that follow from it.

use std::time::{Duration, Instant};

/// One connection, refused ones too.
#[derive(Clone, Debug)]
pub struct Connection {
    /// When it was accepted.
    pub begun: Instant,
    /// Just before the reply that closes it, or when the client was seen to be gone.
    pub ended: Option<Instant>,
    /// The name in its EHLO; empty before that.
    pub ehlo_name: String,
}

/// One recipient of a message that was accepted.
#[derive(Clone, Debug)]
pub struct AcceptedRecipient {
    /// Just before the 250.
    pub at: Instant,
    /// The address.
    pub to: String,
    /// Who brought it (EHLO).
    pub ehlo_name: String,
}

impl AcceptedRecipient {
    /// The id of a message of [`crate::process::Client`], which sends to `rID@`.
    pub fn id(&self) -> Option<u64> {
        self.to.strip_prefix('r')?.split_once('@')?.0.parse().ok()
    }
}

/// Each list is in the order of time.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// All connections.
    pub connections: Vec<Connection>,
    /// How many of them are open.
    pub open: usize,
    /// The most that were open at once.
    pub peak_open: usize,
    /// When each MAIL command was read, refused ones too.
    pub mails: Vec<Instant>,
    /// What was accepted.
    pub accepted: Vec<AcceptedRecipient>,
    /// Each refusal that the behaviour gave, with its reply.
    pub refusals: Vec<(Instant, &'static str)>,
    /// Connections that the behaviour ended without a reply.
    pub hang_ups: usize,
}

impl Record {
    /// Counts a connection and gives its number.
    pub(super) fn begin(&mut self, now: Instant) -> usize {
        self.open += 1;
        self.peak_open = self.peak_open.max(self.open);
        self.connections.push(Connection {
            begun: now,
            ended: None,
            ehlo_name: String::new(),
        });
        self.connections.len() - 1
    }

    /// Ends a connection, unless it has ended.
    pub(super) fn end(&mut self, number: usize, now: Instant) {
        let connection = &mut self.connections[number];
        if connection.ended.is_none() {
            connection.ended = Some(now);
            self.open -= 1;
        }
    }

    /// The most MAIL commands within one second, wherever that second begins.
    pub fn peak_mails_per_second(&self) -> usize {
        let from = |(first, at): (usize, &Instant)| {
            let end = *at + Duration::from_secs(1);
            self.mails.partition_point(|other| *other < end) - first
        };
        self.mails.iter().enumerate().map(from).max().unwrap_or(0)
    }

    /// The EHLO names of the connections that are open.
    pub fn open_ehlo_names(&self) -> Vec<String> {
        let open = self.connections.iter().filter(|one| one.ended.is_none());
        open.map(|one| one.ehlo_name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_rate_uses_sliding_window() {
        let start = Instant::now();
        let most = |millis: &[u64]| {
            let at = |ms: &u64| start + Duration::from_millis(*ms);
            let record = Record {
                mails: millis.iter().map(at).collect(),
                ..Record::default()
            };
            record.peak_mails_per_second()
        };
        assert_eq!(most(&[]), 0);
        assert_eq!(most(&[0, 500, 1000, 1500, 2000]), 2);
        assert_eq!(most(&[0, 900, 950, 1050, 1899, 2900]), 4);
    }

    #[test]
    fn a_connection_ends_once() {
        let (mut record, now) = (Record::default(), Instant::now());
        let first = record.begin(now);
        record.begin(now);
        record.end(first, now);
        record.end(first, now);
        assert_eq!((record.open, record.peak_open), (1, 2));
    }
}
