//! Converts the outcomes of the acceptance path to results of the HTTP APIs.

use api::{Accepted, ApiError, ErrorKind, Outgoing};

use crate::acceptance::{MessageOutcome, MessageRefusal, RefusalKind, RefusedPart};

const IDEMPOTENCY_KEY_FIELD: &str = "Idempotency-Key";

/// Returns `Ok` exactly if SMTP would reply 250.
pub(super) fn outcome_to_result(
    outcome: MessageOutcome,
    outgoing: &Outgoing,
) -> Result<Accepted, ApiError> {
    let accepted = |id, duplicate| Ok(Accepted { id, duplicate });
    match outcome {
        MessageOutcome::Queued(id) => accepted(id, false),
        MessageOutcome::Duplicate(id) => accepted(id, true),
        MessageOutcome::Refused(refusal) => Err(refusal_to_error(refusal, outgoing)),
        MessageOutcome::KeyConflict => Err(key_conflict()),
        MessageOutcome::Unknown => {
            let text = "the queue did not confirm the message, which may or may not be queued; \
                 repeat the request, with the same idempotency key if it had one";
            Err(ApiError::new(ErrorKind::OutcomeUnknown, text))
        }
    }
}

pub(super) fn key_conflict() -> ApiError {
    let text = "the idempotency key was used for a different request; use a new key";
    ApiError::new(ErrorKind::KeyConflict, text).at(IDEMPOTENCY_KEY_FIELD)
}

/// Converts a refusal of `outgoing` to an error that names the field of the request.
pub(super) fn refusal_to_error(refusal: MessageRefusal, outgoing: &Outgoing) -> ApiError {
    let kind = match (refusal.kind, refusal.part) {
        (RefusalKind::Credentials, _) => ErrorKind::Unauthenticated,
        (RefusalKind::Quota, _) => ErrorKind::RateLimited,
        (RefusalKind::Size, _) => ErrorKind::TooLarge,
        (RefusalKind::Unavailable, _) => ErrorKind::Unavailable,
        (RefusalKind::TooManyRecipients, _) => ErrorKind::Invalid,
        (RefusalKind::Filter, _) => ErrorKind::MessageRefused,
        (_, RefusedPart::Sender | RefusedPart::Author) => ErrorKind::SenderRefused,
        (_, RefusedPart::Recipient(_)) => ErrorKind::RecipientRefused,
        (_, RefusedPart::Labels | RefusedPart::IdempotencyKey | RefusedPart::SendTime) => {
            ErrorKind::Invalid
        }
        (_, RefusedPart::Message) => ErrorKind::MessageRefused,
    };
    let field = match refusal.part {
        // Correcting a field would not help with these.
        _ if matches!(kind, ErrorKind::Unauthenticated | ErrorKind::RateLimited) => None,
        RefusedPart::Sender => Some(&*outgoing.return_path_field),
        RefusedPart::Author => Some(&*outgoing.from_field),
        RefusedPart::Recipient(index) => outgoing.recipients.get(index).map(|it| &*it.field),
        RefusedPart::IdempotencyKey => Some(IDEMPOTENCY_KEY_FIELD),
        RefusedPart::Message | RefusedPart::Labels | RefusedPart::SendTime => None,
    };
    let error = ApiError::new(kind, refusal.reply.text);
    match field {
        Some(field) => error.at(field),
        None => error,
    }
}
