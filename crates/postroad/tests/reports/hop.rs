//! A next hop that also records the attempts that it rejects.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use harness::wait::hang_timeout;
use test_support::smtp_server::{ServerAction, SmtpServer, Step, reply_with};

/// Configures the replies of the mock SMTP server.
#[derive(Clone, Copy, Default)]
pub struct MockNextHopConfig {
    /// Whether the mock server advertises 8BITMIME in its EHLO reply.
    pub offers_8bitmime: bool,
    /// If set, the mock server rejects every recipient with this SMTP reply line.
    pub reject_with: Option<&'static str>,
}

/// One delivery attempt, as recorded by the mock server.
#[derive(Debug, Default)]
pub struct RecordedDeliveryAttempt {
    /// The name that the client sent in EHLO.
    pub ehlo_name: String,
    /// The full MAIL command.
    pub mail: String,
    /// The last RCPT command that was accepted.
    pub rcpt: String,
    /// The message content. Empty if the recipient was rejected.
    pub content: String,
}

pub struct MockNextHop {
    pub port: u16,
    recorded: Receiver<RecordedDeliveryAttempt>,
    _server: SmtpServer,
}

impl MockNextHop {
    pub fn start(behaviour: MockNextHopConfig) -> MockNextHop {
        let (sender, recorded) = channel();
        let script = move |step: &Step| {
            let rejection = behaviour.reject_with.filter(|_| step.name == "RCPT");
            if rejection.is_some() || step.ends_message {
                // The test may have ended.
                let _ = sender.send(RecordedDeliveryAttempt {
                    ehlo_name: step.message.ehlo_name.clone(),
                    mail: step.message.mail.clone(),
                    rcpt: step.message.rcpt.last().cloned().unwrap_or_default(),
                    content: step.message.text(),
                });
            }
            rejection.map_or(ServerAction::Normal, reply_with)
        };
        let mut server = SmtpServer::builder().script(script);
        if !behaviour.offers_8bitmime {
            server = server.extensions(&["PIPELINING"]);
        }
        let server = server.start();
        MockNextHop {
            port: server.port(),
            recorded,
            _server: server,
        }
    }

    pub fn next_attempt(&self) -> RecordedDeliveryAttempt {
        let recorded = self.recorded.recv_timeout(hang_timeout());
        recorded.expect("the relay comes with a message")
    }

    pub fn is_silent_for(&self, time: Duration) -> bool {
        self.recorded.recv_timeout(time).is_err()
    }
}
