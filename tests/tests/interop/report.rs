//! Parses a DSN (RFC 3464) from a Maildir file.

use anyhow::{Context, Result, ensure};

/// A field's name and value.
type HeaderField = (String, String);

/// A parsed DSN: three parts, the second being the RFC 3464 delivery status.
pub struct Dsn {
    /// The return path of the DSN itself.
    pub return_path: String,
    /// Names and values of the delivery-status part, unfolded, in order.
    status_fields: Vec<HeaderField>,
    /// Number of recipients reported.
    pub recipients: usize,
    /// The third part: the original message or its header.
    pub original: String,
}

impl Dsn {
    /// Parses a DSN.
    ///
    /// # Errors
    /// Describes the first RFC violation.
    pub fn parse(message: &[u8]) -> Result<Dsn> {
        let text = String::from_utf8(message.to_vec()).context("a report is text")?;
        let (header, body) = text.split_once("\n\n").context("no header")?;
        let header = fields(header);
        let content_type = find_field_value(&header, "Content-Type").context("no Content-Type")?;
        let lower = content_type.to_ascii_lowercase();
        ensure!(
            lower.starts_with("multipart/report") && lower.contains("report-type=delivery-status"),
            "Content-Type: {content_type}"
        );
        ensure!(
            find_field_value(&header, "MIME-Version").is_some(),
            "no MIME-Version"
        );
        for needed in ["From", "Date", "Subject", "Message-ID", "To"] {
            ensure!(find_field_value(&header, needed).is_some(), "no {needed}");
        }
        let boundary = parse_mime_boundary(&content_type).context("no boundary")?;
        let parts = split_multipart(body, &boundary)?;
        ensure!(parts.len() == 3, "{} parts", parts.len());
        let kinds: Vec<String> = parts
            .iter()
            .map(|(header, _)| content_type_of(header))
            .collect();
        ensure!(kinds[0] == "text/plain", "the first part is {}", kinds[0]);
        ensure!(
            ["message/delivery-status", "message/global-delivery-status"]
                .contains(&kinds[1].as_str()),
            "the second part is {}",
            kinds[1]
        );
        ensure!(
            [
                "text/rfc822-headers",
                "message/rfc822",
                "message/global-headers"
            ]
            .contains(&kinds[2].as_str()),
            "the third part is {}",
            kinds[2]
        );
        let groups: Vec<&str> = parts[1]
            .1
            .split("\n\n")
            .filter(|group| !group.trim().is_empty())
            .collect();
        let all = groups.iter().flat_map(|group| fields(group)).collect();
        Ok(Dsn {
            return_path: find_field_value(&header, "Return-Path").context("no Return-Path")?,
            status_fields: all,
            recipients: groups.len() - 1,
            original: parts[2].1.clone(),
        })
    }

    /// Returns the status of a failed recipient, or `None` if the DSN does not list it.
    ///
    /// # Errors
    /// Fails if the recipient's action is not "failed" or there is no diagnostic.
    pub fn failure_status(&self, recipient: &str) -> Result<Option<String>> {
        let is_first = |field: &HeaderField| field.0 == "Final-Recipient";
        let is_theirs = |field: &HeaderField| is_first(field) && field.1.ends_with(recipient);
        let Some(first) = self.status_fields.iter().position(is_theirs) else {
            return Ok(None);
        };
        let behind = &self.status_fields[first + 1..];
        let end = behind.iter().position(is_first).unwrap_or(behind.len());
        let group = &behind[..end];
        ensure!(
            find_field_value(group, "Action").as_deref() == Some("failed"),
            "{group:?}"
        );
        let reason = find_field_value(group, "Diagnostic-Code").context("no reason")?;
        ensure!(reason.len() > 10, "the reason is {reason:?}");
        Ok(find_field_value(group, "Status"))
    }

    /// Checks that a delivery-status field starts with `value`, ignoring a space after a semicolon.
    pub fn expect_field(&self, name: &str, value: &str) -> Result<()> {
        let plain = |text: &str| text.replace("; ", ";").to_ascii_lowercase();
        let actual = find_field_value(&self.status_fields, name);
        ensure!(
            actual
                .as_deref()
                .is_some_and(|actual| plain(actual).starts_with(&plain(value))),
            "{name} should be {value} and is {actual:?}; all fields: {:?}",
            self.status_fields
        );
        Ok(())
    }
}

/// Parses a header block into field names and unfolded values.
fn fields(block: &str) -> Vec<HeaderField> {
    let mut parse_header_fields: Vec<HeaderField> = Vec::new();
    for line in block.lines().filter(|line| !line.is_empty()) {
        if let (true, Some((_, value))) = (
            line.starts_with([' ', '\t']),
            parse_header_fields.last_mut(),
        ) {
            value.push(' ');
            value.push_str(line.trim());
        } else if let Some((name, value)) = line.split_once(':') {
            parse_header_fields.push((name.to_owned(), value.trim().to_owned()));
        }
    }
    parse_header_fields
}

fn find_field_value(parse_header_fields: &[HeaderField], wanted: &str) -> Option<String> {
    parse_header_fields
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(wanted))
        .map(|(_, value)| value.clone())
}

fn parse_mime_boundary(content_type: &str) -> Option<String> {
    let (_, rest) = content_type.split_once("boundary=")?;
    match rest.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next().map(str::to_owned),
        None => rest.split([';', ' ']).next().map(str::to_owned),
    }
}

/// Splits a multipart body into the header fields and content of each part.
fn split_multipart(body: &str, boundary: &str) -> Result<Vec<(Vec<HeaderField>, String)>> {
    let (parts, _) = body
        .split_once(&format!("\n--{boundary}--"))
        .context("the last boundary is missing")?;
    let line = format!("\n--{boundary}\n");
    let whole = format!("\n{parts}\n");
    let parts = whole.split(&line).skip(1);
    parts
        .map(|part| {
            // A part without a header begins with the empty line.
            let (header, content) = part.split_once("\n\n").context("a part has no header")?;
            Ok((fields(header), content.to_owned()))
        })
        .collect()
}

fn content_type_of(header: &[HeaderField]) -> String {
    let kind = find_field_value(header, "Content-Type").unwrap_or_else(|| "text/plain".to_owned());
    let kind = kind.split(';').next().unwrap_or_default();
    kind.trim().to_ascii_lowercase()
}
