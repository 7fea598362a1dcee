//! The fake provider's token endpoint: OAuth 2.0 client credentials (RFC 6749 section 4.4), with
//! one request per connection.

use std::io::{self, BufRead, Read};

use serde_json::json;

use super::ProviderSharedState;

/// Limit on the request body. Real requests have a few hundred bytes.
const BODY_BYTES_MAX: u64 = 64 * 1024;

/// Reads a request and returns the complete HTTP response.
pub(super) fn handle_token_request(
    stream: &mut impl BufRead,
    shared: &ProviderSharedState,
) -> io::Result<String> {
    let mut head = Vec::new();
    let mut line = String::new();
    while stream.read_line(&mut line)? > 0 && !line.trim_end().is_empty() {
        head.push(std::mem::take(&mut line));
    }
    let length = head.iter().find_map(|field| {
        let (name, value) = field.split_once(':')?;
        let length = name
            .eq_ignore_ascii_case("content-length")
            .then_some(value)?;
        length.trim().parse().ok()
    });
    let mut body = String::new();
    let length = length.unwrap_or(0).min(BODY_BYTES_MAX);
    stream.take(length).read_to_string(&mut body)?;
    Ok(match issue_token_if_authorized(&body, shared) {
        Ok(token) => {
            let life = shared.rules().token_lifetime.as_secs();
            let answer = json!({"token_type": "Bearer", "expires_in": life, "access_token": token});
            format_http_response("200 OK", &answer.to_string())
        }
        Err(refusal) => refusal,
    })
}

fn issue_token_if_authorized(body: &str, shared: &ProviderSharedState) -> Result<String, String> {
    let refused = |status: &str, error: &str, text: &str| {
        let answer = json!({"error": error, "error_description": text});
        Err(format_http_response(status, &answer.to_string()))
    };
    if !shared.rules().issues_tokens {
        return Err(format_http_response("503 Service Unavailable", ""));
    }
    if decode_form_field(body, "grant_type").as_deref() != Some("client_credentials") {
        let text = "AADSTS70003: The app requested an unsupported grant type.";
        return refused("400 Bad Request", "unsupported_grant_type", text);
    }
    if !decode_form_field(body, "scope").is_some_and(|scope| scope.ends_with("/.default")) {
        let text = "AADSTS70011: The provided value for the input parameter 'scope' is not valid.";
        return refused("400 Bad Request", "invalid_scope", text);
    }
    if decode_form_field(body, "client_secret") != Some(shared.rules().client_secret.clone()) {
        let text = "AADSTS7000215: Invalid client secret provided.";
        return refused("401 Unauthorized", "invalid_client", text);
    }
    Ok(shared.issue_token())
}

fn format_http_response(status: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}

/// Returns the decoded value of field `name` in an `application/x-www-form-urlencoded` body.
fn decode_form_field(body: &str, name: &str) -> Option<String> {
    let pairs = body.split('&').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.into_iter().find(|(key, _)| *key == name)?;
    let mut text = Vec::new();
    let mut bytes = value.bytes();
    while let Some(byte) = bytes.next() {
        text.push(match byte {
            b'+' => b' ',
            b'%' => {
                let digits = [bytes.next()?, bytes.next()?];
                u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?
            }
            byte => byte,
        });
    }
    String::from_utf8(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_form_is_decoded() {
        let body = "grant_type=client_credentials&client_secret=a%2Bb+c%3D&scope=https%3A%2F%2Fx%2F.default";
        assert_eq!(
            decode_form_field(body, "client_secret").as_deref(),
            Some("a+b c=")
        );
        assert_eq!(
            decode_form_field(body, "scope").as_deref(),
            Some("https://x/.default")
        );
        assert_eq!(decode_form_field(body, "secret"), None);
        assert_eq!(decode_form_field("scope=%4", "scope"), None);
    }
}
