//! A blocking HTTP client that sends one request on a connection of its own.

use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};

use anyhow::{Context, Result};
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

    /// Sends the request to a server.
    pub fn send(&self, server: impl ToSocketAddrs) -> Result<Response> {
        self.exchange(TcpStream::connect(server)?)
    }

    /// Sends the request from the loopback address `from` to a port of 127.0.0.1.
    pub fn send_from(&self, from: &str, port: u16) -> Result<Response> {
        self.exchange(connect_from(from, port)?)
    }

    fn exchange(&self, mut stream: TcpStream) -> Result<Response> {
        let Request {
            method,
            target,
            headers,
            body,
        } = self;
        // HTTP/1.0 keeps the response free of chunks.
        let mut text = format!("{method} {target} HTTP/1.0\r\n");
        if !headers.iter().any(|(name, _)| name == "Host") {
            text.push_str(&format!("Host: {HOST}\r\n"));
        }
        for (name, value) in headers {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        text.push_str(&format!("Content-Length: {}\r\n\r\n{body}", body.len()));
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
