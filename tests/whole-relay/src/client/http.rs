//! One HTTP request on a connection of its own.

use std::io::{Read, Write};

use anyhow::{Context, Result};
use serde_json::Value;

use super::smtp::connect;

pub const HOST: &str = "localhost";
pub const FORM: &str = "application/x-www-form-urlencoded";

pub struct Request {
    pub method: &'static str,
    pub target: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

pub struct Response {
    pub status: u16,
    pub header: String,
    pub body: String,
}

impl Request {
    pub fn new(method: &'static str, target: &str) -> Request {
        Request {
            method,
            target: target.to_owned(),
            headers: Vec::new(),
            body: String::new(),
        }
    }

    pub fn post(target: &str, content_type: &str, body: String) -> Request {
        Request {
            body,
            ..Request::new("POST", target)
        }
        .with("Content-Type", content_type)
    }

    pub fn post_json(target: &str, body: &Value) -> Request {
        Request::post(target, "application/json", body.to_string())
    }

    pub fn with(mut self, name: &'static str, value: &str) -> Request {
        self.headers.push((name, value.to_owned()));
        self
    }

    pub fn with_key(self, key: &str) -> Request {
        self.with("Authorization", &format!("Bearer {key}"))
    }

    pub fn send(&self, from: &str, port: u16) -> Result<Response> {
        let Request {
            method,
            target,
            headers,
            body,
        } = self;
        // HTTP/1.0 keeps the response free of chunks.
        let mut text = format!(
            "{method} {target} HTTP/1.0\r\nHost: {HOST}\r\nContent-Length: {}\r\n",
            body.len()
        );
        for (name, value) in headers {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        let mut stream = connect(from, port)?;
        let mut response = Vec::new();
        // The relay may answer and close before it has read a body that is too large.
        let written = stream.write_all(format!("{text}\r\n{body}").as_bytes());
        let read = stream.read_to_end(&mut response);
        let response = String::from_utf8_lossy(&response);
        let (header, body) = response
            .split_once("\r\n\r\n")
            .with_context(|| format!("no response to {method} {target}: {written:?}, {read:?}"))?;
        let status = header
            .split(' ')
            .nth(1)
            .context("a response without a status")?
            .parse()?;
        Ok(Response {
            status,
            header: header.to_owned(),
            body: body.to_owned(),
        })
    }
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }
}
