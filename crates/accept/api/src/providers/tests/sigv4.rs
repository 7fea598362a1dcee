//! Tests of signature verification, with signatures that the AWS SDKs made.

use aws_lc_rs::digest::{SHA256, digest};

use super::*;
use crate::providers::sigv4::{CLOCK_SKEW_MS_MAX, Signature, SignatureError};

const ID: &str = "EXAMPLEKEYID";
const SECRET: &str = "example-secret";
/// The `X-Amz-Date` of boto3's requests. The other requests followed within seconds.
const SIGNED_MS: u64 = 1_798_511_060_000;

fn verify(request: &Request<Bytes>, secret: &str, now_ms: u64) -> Result<(), SignatureError> {
    let signature = Signature::parse(request.headers(), now_ms)?;
    assert_eq!(signature.access_key_id(), ID);
    assert!(!format!("{signature:?}").contains(ID));
    let hash = digest(&SHA256, request.body()).as_ref().try_into().unwrap();
    signature.verify(request.method(), request.uri(), &hash, secret.as_bytes())
}

fn with_header_change(name: &'static str, from: &str, to: &str) -> Request<Bytes> {
    let mut request = recorded("js-v2-simple");
    let value = request.headers()[name].to_str().unwrap();
    assert!(value.contains(from), "{from}");
    let changed = value.replacen(from, to, 1).parse().unwrap();
    request.headers_mut().insert(name, changed);
    request
}

#[test]
fn signatures_of_the_sdks_verify_only_with_their_secret() {
    for name in [
        "anymail-ses",
        "boto3-v1-raw",
        "boto3-v1-simple",
        "boto3-v2-path",
        "boto3-v2-simple",
        "js-v1-simple",
        "js-v2-simple",
        "nodemailer-ses",
    ] {
        let request = recorded(name);
        assert_eq!(verify(&request, SECRET, SIGNED_MS), Ok(()), "{name}");
        let wrong = verify(&request, "example-secreT", SIGNED_MS);
        assert_eq!(wrong, Err(SignatureError::Mismatch), "{name}");
    }
}

#[test]
fn a_change_to_anything_signed_is_detected() {
    let original = || recorded("js-v2-simple");
    let (mut body, mut path, mut query, mut method) =
        (original(), original(), original(), original());
    // `x-amz-content-sha256` still has the hash of the original body.
    *body.body_mut() = [&body.body()[..], b" "].concat().into();
    *path.uri_mut() = "/".parse().unwrap();
    *query.uri_mut() = "/v2/email/outbound-emails?a=b".parse().unwrap();
    *method.method_mut() = Method::PUT;
    let mut second_host = original();
    let host = "example.net".parse().unwrap();
    second_host.headers_mut().append("host", host);
    for request in [
        body,
        path,
        query,
        method,
        second_host,
        with_header_change("host", "127.0.0.1", "localhost"),
        with_header_change("x-amz-date", "22Z", "23Z"),
        with_header_change("amz-sdk-invocation-id", "-", "_"),
        with_header_change("authorization", "eu-west-1", "eu-west-2"),
    ] {
        let result = verify(&request, SECRET, SIGNED_MS);
        assert_eq!(result, Err(SignatureError::Mismatch), "{request:?}");
    }
}

#[test]
fn runs_of_spaces_in_a_signed_header_count_as_one() {
    let request = with_header_change("amz-sdk-request", " ", "   ");
    assert_eq!(verify(&request, SECRET, SIGNED_MS), Ok(()));
}

#[test]
fn the_date_must_be_within_five_minutes() {
    let request = recorded("boto3-v2-simple");
    for now_ms in [SIGNED_MS - CLOCK_SKEW_MS_MAX, SIGNED_MS + CLOCK_SKEW_MS_MAX] {
        assert_eq!(verify(&request, SECRET, now_ms), Ok(()));
    }
    for now_ms in [SIGNED_MS - 300_001, SIGNED_MS + 300_001] {
        let error = Signature::parse(request.headers(), now_ms).unwrap_err();
        assert_eq!(error, SignatureError::Skewed { seconds: 301 });
        let response = Dialect::SesV2.render_error(&error.into(), REQUEST_ID);
        assert_eq!(response.headers()["x-amzn-errortype"], "RequestExpired");
    }
}

#[test]
fn a_malformed_signature_is_refused_before_the_body() {
    for (name, from, to, reason) in [
        ("authorization", "HMAC", "ECDSA-P256", "algorithm"),
        ("authorization", "/ses/", "/s3/", "Credential must"),
        (
            "authorization",
            "/20261229/",
            "/20261228/",
            "Credential must",
        ),
        ("authorization", "_request", "_request/x", "Credential must"),
        ("authorization", ", Sign", ", Credential=a, Sign", "once"),
        ("authorization", "Signature=", "Signature=00", "hex digits"),
        ("authorization", ";host", "", "must include"),
        ("authorization", ";x-amz-date", "", "must include"),
        ("authorization", ";host", ";host;host", "repetitions"),
        ("authorization", ";host", ";host;hosT", "lowercase"),
        ("authorization", ";host", ";host;other", "is missing"),
        ("authorization", ";host", ";host;o(", "is missing"),
        ("x-amz-date", "T", "", "X-Amz-Date must"),
        ("x-amz-content-sha256", "f1", "UNSIGNED-", "must be signed"),
    ] {
        let request = with_header_change(name, from, to);
        let error = Signature::parse(request.headers(), SIGNED_MS).unwrap_err();
        let text = error.to_string();
        assert!(text.contains(reason) && !text.contains(ID), "{to}: {text}");
    }
    let bearer = recorded("resend-node");
    let error = Signature::parse(bearer.headers(), SIGNED_MS).unwrap_err();
    assert_eq!(error, SignatureError::Missing);
}
