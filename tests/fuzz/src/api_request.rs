//! Fuzz check for the requests of the HTTP APIs, in every dialect.

use api::native::{self, SuppressionKey, SuppressionQuery, SuppressionUpdate};
use api::providers::sigv4::Signature;
use api::{ApiError, Context, Dialect, Outgoing, RawEnvelope, Route};
use bytes::Bytes;
use http::Request;
use message::Ulid;
use message::header::split_fields;

/// The time is that of the seeds' signatures, so that they pass the check of the clock.
const CONTEXT: Context = Context {
    now_ms: 1_798_511_060_000,
    random: 0x5f3a_91c4_77d2_0be8_1c69_a4f0_3d85_e217,
};
/// RFC 5322 section 2.1.1, without CRLF.
const LINE_BYTES_MAX: usize = 998;

/// Parses a request line, header lines that end in LF, an empty line and a body. Checks that errors
/// are bounded, and that composed messages are well-formed.
pub fn api_request(input: &[u8]) -> bool {
    let Some(request) = split_request(input) else {
        return false;
    };
    if let Ok(signature) = Signature::parse(request.headers(), CONTEXT.now_ms) {
        let verdict = signature.verify(request.method(), request.uri(), &[0; 32], b"secret");
        assert!(verdict.is_err(), "a signature was forged");
    }
    let Err(error) = parse(&request) else {
        return true;
    };
    let dialect = Dialect::of_path(request.uri().path()).unwrap_or(Dialect::Native);
    let response = dialect.render_error(&error, Ulid(1));
    assert!(response.status().is_client_error());
    // An error may quote the input, with six bytes for each escaped one.
    assert!(response.body().len() <= 12 * input.len() + 2048);
    false
}

fn split_request(input: &[u8]) -> Option<Request<Bytes>> {
    let end = input.windows(2).position(|pair| pair == b"\n\n")?;
    let mut lines = std::str::from_utf8(&input[..end]).ok()?.lines();
    let mut words = lines.next()?.split(' ');
    let mut request = Request::builder().method(words.next()?).uri(words.next()?);
    for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
        request = request.header(name, value);
    }
    request.body(Bytes::copy_from_slice(&input[end + 2..])).ok()
}

fn parse(request: &Request<Bytes>) -> Result<(), ApiError> {
    let (uri, headers, body) = (request.uri(), request.headers(), request.body());
    api::idempotency_key(headers)?;
    match api::route(request.method(), uri.path())? {
        Route::Send(endpoint) => {
            let messages = endpoint.parse(headers, body, &CONTEXT)?.messages;
            // A raw message is one piece, and is passed on as it came.
            let composed = messages
                .iter()
                .flatten()
                .filter(|one| one.content.len() > 1);
            composed.for_each(|message| check_composed(message, body.len()));
            Ok(())
        }
        Route::SendRaw => {
            let domain = |_: Option<&message::Mailbox>| Some(message::Domain::localhost());
            let envelope = RawEnvelope::from_request(uri, headers, &domain)?;
            Outgoing::from_raw_with_default_domain(body.clone(), envelope, &domain).map(drop)
        }
        Route::GetMessage | Route::CancelMessage => native::message_id(uri).map(drop),
        Route::ListSuppressions => SuppressionQuery::from_uri(uri).map(drop),
        Route::GetSuppression | Route::DeleteSuppression => SuppressionKey::from_uri(uri).map(drop),
        Route::PutSuppression => SuppressionUpdate::parse(headers, body, CONTEXT.now_ms).map(drop),
        Route::OpenApi => Ok(()),
    }
}

fn check_composed(message: &Outgoing, request_bytes: usize) {
    let content = message.content.concat();
    // The shortest attachment in a request becomes a part with a boundary and three header fields.
    assert!(content.len() <= 20 * request_bytes + 1024);
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\r\n").expect("lines end in CRLF");
        assert!(line.len() <= LINE_BYTES_MAX && !line.contains(&b'\r') && !line.contains(&0));
    }
    let end = content.windows(4).position(|four| four == b"\r\n\r\n");
    let header = &content[..end.expect("the header ends") + 2];
    let count = |name: &str| {
        let fields = split_fields(header);
        fields
            .filter(|field| field.has_name(name.as_bytes()))
            .count()
    };
    assert_eq!(["From", "Content-Type", "Bcc"].map(count), [1, 1, 0]);
    assert!(
        ["To", "Cc", "Sender", "Subject"]
            .map(count)
            .iter()
            .all(|count| *count <= 1)
    );
}
