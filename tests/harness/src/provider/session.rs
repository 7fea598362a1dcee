//! The fake provider's SMTP replies. Its rejections are those that Microsoft documents.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use test_support::smtp_server::{Message, ServerAction, Step, reply_with};

use super::{AcceptedMessage, ProviderSharedState};

/// The lines of the EHLO reply.
pub(super) const EXTENSIONS: [&str; 6] = [
    "SIZE 157286400",
    "PIPELINING",
    "ENHANCEDSTATUSCODES",
    "8BITMIME",
    "SMTPUTF8",
    "AUTH LOGIN XOAUTH2",
];

/// Decides a step. A connection's username is the token that it logged in with.
pub(super) fn decide(step: &Step, shared: &ProviderSharedState) -> ServerAction {
    match step.name {
        "AUTH" if !step.message.tls => reply_with("530 5.7.0 Must issue a STARTTLS command first"),
        "AUTH" => {
            let mut words = step.line.split(' ').skip(1);
            let is_oauth = words
                .next()
                .is_some_and(|it| it.eq_ignore_ascii_case("XOAUTH2"));
            match (is_oauth, words.next()) {
                (true, None) => reply_with("334 "),
                (true, Some(response)) => log_in(response, shared),
                (false, _) => reply_with(
                    "550 5.7.30 Basic authentication is not supported for Client Submission.",
                ),
            }
        }
        "RESPONSE" => log_in(step.line, shared),
        // A token may expire during a session.
        "MAIL" if !shared.is_token_valid(&step.message.username) => {
            reply_with("530 5.7.57 Client not authenticated to send mail.")
        }
        "DOT" => accept_message(step.message, shared),
        _ => ServerAction::Normal,
    }
}

/// Handles an XOAUTH2 response, which is `user=MAILBOX^Aauth=Bearer TOKEN^A^A` in base64.
fn log_in(response: &str, shared: &ProviderSharedState) -> ServerAction {
    let text = BASE64_STANDARD.decode(response).unwrap_or_default();
    let text = String::from_utf8(text).unwrap_or_default();
    let mut fields = text.split('\u{1}');
    let mailbox = fields.next().and_then(|field| field.strip_prefix("user="));
    let token = fields
        .next()
        .and_then(|field| field.strip_prefix("auth=Bearer "));
    let (Some(mailbox), Some(token)) = (mailbox, token) else {
        return reply_with("501 5.5.4 Invalid arguments");
    };
    let allowed = {
        let rules = shared.rules();
        rules.consent && rules.mailbox == mailbox
    };
    if !allowed || !shared.is_token_valid(token) {
        return reply_with("535 5.7.3 Authentication unsuccessful");
    }
    ServerAction::LogIn(token.into())
}

fn accept_message(message: &Message, shared: &ProviderSharedState) -> ServerAction {
    let mut rules = shared.rules();
    let Some(left) = rules.recipients_left.checked_sub(message.to.len()) else {
        return reply_with(
            "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException",
        );
    };
    rules.recipients_left = left;
    let accepted = AcceptedMessage {
        mailbox: rules.mailbox.clone(),
        from: message.from.clone(),
        to: message.to.clone(),
        content: message.text().replace("\r\n", "\n"),
    };
    match shared.accepted.send(accepted) {
        Ok(()) => ServerAction::Normal,
        // Nobody reads the accepted messages any more.
        Err(_) => reply_with("432 4.3.2 STOREDRV.ClientSubmit; sender thread limit exceeded"),
    }
}
