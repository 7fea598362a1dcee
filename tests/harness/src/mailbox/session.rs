//! The SMTP side of a scripted provider. Content is thrown away.

use std::collections::HashMap;
use std::time::Instant;

use test_support::smtp_server::{ServerAction, SmtpServer, Step, reply_with};
use tokio::net::TcpListener;

use super::{AcceptedRecipient, Provider, ProviderResponse, ProviderState, SmtpSessionStep};

/// Serves one of a provider's addresses until the runtime ends.
pub(super) async fn serve(listener: TcpListener, provider: Provider) {
    let builder = SmtpServer::builder()
        .extensions(&[
            "PIPELINING",
            "8BITMIME",
            "ENHANCEDSTATUSCODES",
            "SIZE 104857600",
        ])
        .discard_messages()
        .dot_delay(provider.delay);
    // The provider numbers the connections of all its addresses.
    let mut numbers = HashMap::new();
    let builder = builder.script(move |step| {
        let mut state = provider.lock();
        let number = *numbers
            .entry(step.message.connection)
            .or_insert_with(|| state.record.record_connection_opened(Instant::now()));
        state.decide(step, number)
    });
    let _server = builder.spawn(listener);
    std::future::pending().await
}

impl ProviderState {
    /// Records a step of the connection `number`, and asks the provider's behaviour for the reply.
    fn decide(&mut self, step: &Step, number: usize) -> ServerAction {
        let (record, now, message) = (&mut self.record, Instant::now(), step.message);
        let question = match step.name {
            "CONNECT" => SmtpSessionStep::Greeting { open: record.open },
            "MAIL" => {
                record.mail_command_times.push(now);
                SmtpSessionStep::Mail {
                    delivered: step.accepted,
                }
            }
            "DOT" => SmtpSessionStep::Message,
            "EHLO" => {
                record.connections[number].ehlo_name = message.ehlo_name.clone();
                return ServerAction::Normal;
            }
            "CLOSED" => {
                record.record_connection_closed(number, now);
                return ServerAction::Normal;
            }
            _ => return ServerAction::Normal,
        };
        match (self.behaviour)(question, now) {
            ProviderResponse::Take if step.ends_message => {
                let accepted = message.to.iter().map(|to| AcceptedRecipient {
                    at: now,
                    to: to.clone(),
                    client: message.peer.ip(),
                    ehlo_name: message.ehlo_name.clone(),
                });
                record.accepted.extend(accepted);
                ServerAction::Normal
            }
            ProviderResponse::Take => ServerAction::Normal,
            ProviderResponse::Refuse(text) => {
                record.refusals.push((now, text));
                if text.starts_with("421") {
                    ServerAction::ReplyAndClose(text.into())
                } else {
                    reply_with(text)
                }
            }
            ProviderResponse::HangUp => {
                record.hang_ups += 1;
                ServerAction::Disconnect
            }
        }
    }
}
