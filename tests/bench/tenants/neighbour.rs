//! The quiet tenant's neighbour, at its worst and well-behaved.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;
use harness::http::Request;
use parking_lot::Mutex;
use serde_json::Value;

use super::connection::Connection;
use super::relay::Relay;
use super::way::{Mail, Submission, Way};

/// Nearly the largest message that is allowed after base64, in bytes.
const LARGE_BYTES: usize = 36 << 20;
/// What a slow upload sends at full speed first, in bytes.
const BURST_BYTES: usize = 4 << 20;
/// What a slow upload sends in each pause: a little more than the required 8 KiB/s.
const TRICKLE_BYTES: usize = 1 << 10;
const PAUSE: Duration = Duration::from_millis(100);
/// More connections than an edge allows.
const IDLE_CONNECTIONS: usize = 1100;
/// The connections of a well-behaved tenant, for each kind of mail.
const PACED_CONNECTIONS: usize = 48;

/// A way to take much of something shared, within the documented limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Tactic {
    /// Sends ordinary mail on many connections without a pause
    Flood,
    /// Sends the most messages and recipients that fit one request
    FanOut,
    /// Sends large messages on several connections
    Large,
    /// Begins many large uploads, and continues at the lowest rate allowed
    Trickle,
    /// Fills the queue with mail that is scheduled far ahead
    Hoard,
    /// Asks for the largest look-up, and does not read it or hangs up. Only with the native API
    LookUp,
    /// Logs in on as many connections as it gets, and keeps them
    Idle,
}

/// Mail that the relay accepted.
#[derive(Clone, Copy, Default)]
pub struct Volume {
    pub messages: usize,
    pub recipients: usize,
    pub bytes: usize,
}

/// A tenant that sends by one way until it is stopped.
pub struct Neighbour<'a> {
    relay: &'a Relay,
    way: Way,
    is_stopped: AtomicBool,
    /// The volume of immediate and of scheduled mail.
    accepted: Mutex<[Volume; 2]>,
}

impl<'a> Neighbour<'a> {
    /// Returns a neighbour that does not send yet.
    pub fn new(relay: &'a Relay, way: Way) -> Neighbour<'a> {
        Neighbour {
            relay,
            way,
            is_stopped: AtomicBool::new(false),
            accepted: Mutex::default(),
        }
    }

    /// Lets the threads end, and returns the volume of immediate and of scheduled mail.
    pub fn stop(&self) -> [Volume; 2] {
        self.is_stopped.store(true, Ordering::Relaxed);
        *self.accepted.lock()
    }

    /// Starts the threads of these tactics together, after the slow work of encoding their mail.
    pub fn start_tactics<'s>(&'s self, scope: &'s Scope<'s, '_>, tactics: &[Tactic]) {
        let plans = Vec::from_iter(tactics.iter().filter_map(|it| Some((*it, self.plan(*it)?))));
        for (tactic, (connections, submission)) in plans {
            scope.spawn(move || {
                self.on_connections(connections, |number| match tactic {
                    Tactic::Trickle => self.trickle(number, &submission),
                    Tactic::LookUp => self.look_up(number, &submission),
                    Tactic::Idle => self.hold_connections(&submission),
                    _ => self.send_repeatedly(number, &submission, || ()),
                });
            });
        }
    }

    /// Returns a tactic's number of threads and its request, unless the way does not allow it.
    fn plan(&self, tactic: Tactic) -> Option<(usize, Submission)> {
        let ordinary = Mail::to_many(1);
        let (messages, recipients) = self.way.largest_request();
        let (connections, mail) = match tactic {
            Tactic::Flood => (48, ordinary),
            Tactic::FanOut => (
                4,
                Mail {
                    messages,
                    ..Mail::to_many(recipients)
                },
            ),
            Tactic::Large | Tactic::Trickle => (
                if tactic == Tactic::Large { 6 } else { 40 },
                Mail {
                    bytes: LARGE_BYTES,
                    ..ordinary
                },
            ),
            Tactic::Hoard => (
                4,
                Mail {
                    messages: messages.min(20),
                    bytes: 1 << 20,
                    is_scheduled: true,
                    ..ordinary
                },
            ),
            Tactic::LookUp if self.way != Way::Json => return None,
            Tactic::LookUp => (
                24,
                Mail {
                    metadata_bytes: 16_000,
                    ..Mail::to_many(1000)
                },
            ),
            Tactic::Idle => (1, ordinary),
        };
        Some((connections, self.way.encode(&self.relay.neighbour, mail)))
    }

    /// Starts threads that offer `volumes` within `duration`, in evenly spaced requests of one
    /// message each. All messages of a kind have the average size and number of recipients.
    pub fn start_paced<'s>(
        &'s self,
        scope: &'s Scope<'s, '_>,
        volumes: [Volume; 2],
        duration: Duration,
    ) {
        for (volume, is_scheduled) in volumes.into_iter().zip([false, true]) {
            if volume.messages == 0 {
                continue;
            }
            let mail = Mail {
                bytes: volume.bytes / volume.messages,
                is_scheduled,
                ..Mail::to_many((volume.recipients + volume.messages / 2) / volume.messages)
            };
            let submission = self.way.encode(&self.relay.neighbour, mail);
            let interval = duration / volume.messages as u32;
            scope.spawn(move || {
                let next = Mutex::new(Instant::now());
                let wait_for_turn = || {
                    let due = {
                        let mut next = next.lock();
                        *next += interval;
                        *next
                    };
                    while self.is_running() && Instant::now() < due {
                        thread::sleep(PAUSE.min(due.saturating_duration_since(Instant::now())));
                    }
                };
                self.on_connections(PACED_CONNECTIONS, |number| {
                    self.send_repeatedly(number, &submission, wait_for_turn)
                });
            });
        }
    }

    fn is_running(&self) -> bool {
        !self.is_stopped.load(Ordering::Relaxed)
    }

    /// Repeats `work` on `count` threads. The relay may refuse the neighbour, who then tries again.
    fn on_connections(&self, count: usize, work: impl Fn(usize) -> Result<()> + Sync) {
        thread::scope(|scope| {
            for number in 0..count {
                let work = &work;
                scope.spawn(move || {
                    while self.is_running() {
                        let _ = work(number);
                        thread::sleep(PAUSE);
                    }
                });
            }
        });
    }

    /// Connects from one of many addresses, as the pods of a namespace do.
    fn connect(&self, number: usize) -> Result<Connection> {
        let source = format!("127.0.1.{}", 1 + number % 250);
        Connection::open(self.relay.ports, self.way, &self.relay.neighbour, &source)
    }

    fn submit(&self, connection: &mut Connection, submission: &Submission) -> Result<String> {
        let answer = connection.submit(submission)?;
        let mail = &submission.mail;
        let volume = &mut self.accepted.lock()[usize::from(mail.is_scheduled)];
        volume.messages += mail.messages;
        volume.recipients += mail.messages * mail.recipients.len();
        volume.bytes += mail.messages * mail.bytes;
        Ok(answer)
    }

    fn send_repeatedly(
        &self,
        number: usize,
        submission: &Submission,
        wait: impl Fn(),
    ) -> Result<()> {
        let mut connection = self.connect(number)?;
        wait();
        while self.is_running() {
            self.submit(&mut connection, submission)?;
            wait();
        }
        Ok(())
    }

    fn trickle(&self, number: usize, submission: &Submission) -> Result<()> {
        let mut connection = self.connect(number)?;
        connection.begin(submission)?;
        let (burst, rest) = submission.body.as_bytes().split_at(BURST_BYTES);
        connection.write(burst)?;
        for piece in rest.chunks(TRICKLE_BYTES).take_while(|_| self.is_running()) {
            connection.write(piece)?;
            thread::sleep(PAUSE);
        }
        Ok(())
    }

    fn look_up(&self, number: usize, submission: &Submission) -> Result<()> {
        let answer = self.submit(&mut self.connect(number)?, submission)?;
        let answer: Value = serde_json::from_str(&answer)?;
        let target = format!("/v1/messages/{}", answer["id"].as_str().unwrap_or_default());
        let request = self.relay.neighbour.authorize(Request::new("GET", &target));
        let patience = if number.is_multiple_of(2) { 1 } else { 30 };
        while self.is_running() {
            let mut connection = self.connect(number)?;
            connection.write(request.head("1.1").as_bytes())?;
            thread::sleep(PAUSE * patience);
        }
        Ok(())
    }

    fn hold_connections(&self, submission: &Submission) -> Result<()> {
        let mut held = Vec::new();
        while self.is_running() {
            let opened = (held.len() < IDLE_CONNECTIONS).then(|| {
                let mut connection = self.connect(held.len())?;
                // An HTTP connection has no tenant until its first request.
                if self.way != Way::Smtp {
                    self.submit(&mut connection, submission)?;
                }
                anyhow::Ok(connection)
            });
            match opened {
                Some(Ok(connection)) => held.push(connection),
                _ => thread::sleep(PAUSE),
            }
        }
        Ok(())
    }
}
