//! A blocking HTTP client that sends one request on a connection of its own.

use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};

use anyhow::{Context, Result};
use aws_lc_rs::{digest, hmac};
use data_encoding::HEXLOWER;
use jiff::Timestamp;
use serde_json::Value;

use crate::net::connect_from;
use crate::wait::hang_timeout;

/// The `Host` of a request that names no other.
pub const HOST: &str = "localhost";
/// The content type of an HTML form.
pub const FORM: &str = "application/x-www-form-urlencoded";

/// A request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The method.
    pub method: String,
    /// The path and query.
    pub target: String,
    /// The header fields other than `Content-Length`.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: String,
}

/// A response.
#[derive(Clone, Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and the header fields.
    pub header: String,
    /// The body.
    pub body: String,
}

impl Request {
    /// Returns a request without a body.
    pub fn new(method: &str, target: &str) -> Request {
        Request {
            method: method.to_owned(),
            target: target.to_owned(),
            headers: Vec::new(),
            body: String::new(),
        }
    }

    /// Returns a POST request.
    pub fn post(target: &str, content_type: &str, body: String) -> Request {
        Request {
            body,
            ..Request::new("POST", target)
        }
        .with("Content-Type", content_type)
    }

    /// Returns a POST request with a JSON document.
    pub fn post_json(target: &str, body: &Value) -> Request {
        Request::post(target, "application/json", body.to_string())
    }

    /// Adds a header field.
    pub fn with(mut self, name: &str, value: &str) -> Request {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Adds an API key.
    pub fn with_key(self, key: &str) -> Request {
        self.with("Authorization", &format!("Bearer {key}"))
    }

    /// Adds an AWS Signature Version 4. `keys` is the JSON output of `postroad account key`.
    pub fn signed_for_ses(self, keys: &Value, now: Timestamp) -> Request {
        let text = |name: &str| keys[name].as_str().unwrap_or_default();
        let hash =
            |text: &str| HEXLOWER.encode(digest::digest(&digest::SHA256, text.as_bytes()).as_ref());
        let mac = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes())
                .as_ref()
                .to_vec()
        };
        let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
        let scope = format!("{}/us-east-1/ses/aws4_request", &time[..8]);
        let signed = "host;x-amz-date";
        let canonical = format!(
            "POST\n{}\n\nhost:{HOST}\nx-amz-date:{time}\n\n{signed}\n{}",
            self.target,
            hash(&self.body)
        );
        let secret = format!("AWS4{}", text("secret_access_key"));
        let key = scope.split('/').fold(secret.into_bytes(), mac);
        let signature = HEXLOWER.encode(&mac(
            key,
            &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hash(&canonical)),
        ));
        let credential = format!("Credential={}/{scope}", text("access_key_id"));
        let authorization =
            format!("AWS4-HMAC-SHA256 {credential}, SignedHeaders={signed}, Signature={signature}");
        self.with("X-Amz-Date", &time)
            .with("Authorization", &authorization)
    }

    /// Returns the request line for this version of HTTP, the header and the empty line.
    pub fn head(&self, version: &str) -> String {
        let mut text = format!("{} {} HTTP/{version}\r\n", self.method, self.target);
        if !self.headers.iter().any(|(name, _)| name == "Host") {
            text.push_str(&format!("Host: {HOST}\r\n"));
        }
        for (name, value) in &self.headers {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        text + &format!("Content-Length: {}\r\n\r\n", self.body.len())
    }

    /// Sends the request to a server.
    pub fn send(&self, server: impl ToSocketAddrs) -> Result<Response> {
        self.exchange(TcpStream::connect(server)?)
    }

    /// Sends the request from the loopback address `from` to a port of 127.0.0.1.
    pub fn send_from(&self, from: &str, port: u16) -> Result<Response> {
        self.exchange(connect_from(from, port)?)
    }

    fn exchange(&self, mut stream: TcpStream) -> Result<Response> {
        let Request { method, target, .. } = self;
        // HTTP/1.0 keeps the response free of chunks.
        let text = self.head("1.0") + &self.body;
        stream.set_read_timeout(Some(hang_timeout()))?;
        let mut response = Vec::new();
        // The server may answer and close before it has read a body that is too large.
        let written = stream.write_all(text.as_bytes());
        let read = stream.read_to_end(&mut response);
        let response = String::from_utf8_lossy(&response);
        let (header, body) = response
            .split_once("\r\n\r\n")
            .with_context(|| format!("no response to {method} {target}: {written:?}, {read:?}"))?;
        let status = header.split(' ').nth(1);
        Ok(Response {
            status: status.context("a response without a status")?.parse()?,
            header: header.to_owned(),
            body: body.to_owned(),
        })
    }
}

impl Response {
    /// Returns whether the status is 2xx.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns the body as JSON, or null.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }

    /// Returns the `NAME=VALUE` of the cookie that the response sets.
    pub fn cookie(&self) -> Result<&str> {
        let cookie = self.header.split_once("set-cookie: ");
        let cookie = cookie.and_then(|(_, rest)| rest.split(';').next());
        cookie.with_context(|| format!("no cookie in {}", self.header))
    }
}
