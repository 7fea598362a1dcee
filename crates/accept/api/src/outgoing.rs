//! A message with its envelope, ready for the edge's acceptance path.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::fmt::Display;

use bytes::Bytes;
use memchr::memmem;
use message::author::parse_address_list;
use message::header::{HeaderScanner, split_fields};
use message::labels::Labels;
use message::limits::HEADER_BYTES_MAX;
use message::mime::address_spans;
use message::recipients::{
    ListEntry, RECIPIENT_FIELDS, RESENT_RECIPIENT_FIELDS, find_cut_off_field, parse_recipient_list,
};
use message::{AddressError, Domain, Mailbox};

use crate::address::Address;
use crate::error::{ApiError, ErrorKind};
use crate::limits::RECIPIENTS_MAX;

/// A message to be queued.
///
/// The acceptance path treats the content as submitted mail: it adds a missing Date and Message-ID,
/// removes Bcc and repairs line endings.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The envelope sender.
    pub return_path: Mailbox,
    /// The field of the request that the envelope sender came from.
    pub return_path_field: String,
    /// The field of the request that the From header came from.
    pub from_field: String,
    /// The distinct recipients; at least one.
    pub recipients: Vec<Recipient>,
    /// The message, in pieces that other messages of the request may share.
    pub content: Vec<Bytes>,
    /// Tags and metadata.
    pub labels: Labels,
    /// The time before which the message is not sent, in milliseconds since the Unix epoch.
    pub send_at_ms: Option<u64>,
}

/// An envelope recipient.
#[derive(Clone, Debug)]
pub struct Recipient {
    /// The address.
    pub mailbox: Mailbox,
    /// The field of the request that it came from.
    pub field: String,
}

/// Returns the client's domain for an address without one. The argument is the envelope sender, if
/// it is known yet.
pub type DefaultDomain<'a> = &'a (dyn Fn(Option<&Mailbox>) -> Option<Domain> + Sync);

/// The envelope that a request gives for a raw message.
#[derive(Clone, Debug, Default)]
pub struct RawEnvelope {
    /// The envelope sender. Defaults to the address in Sender, or else in From.
    pub return_path: Option<Address>,
    /// The recipients. Default to the addresses in To, Cc and Bcc.
    pub recipients: Vec<Address>,
    /// The field of the request that holds the message.
    pub content_field: String,
}

impl RawEnvelope {
    /// Returns whether `start` is enough of the message for [`Outgoing::from_raw`].
    pub fn is_ready(&self, start: &[u8]) -> bool {
        !start.is_empty()
            && (self.is_complete()
                || start.len() > HEADER_BYTES_MAX
                || memmem::find(start, b"\n\r\n").is_some()
                || memmem::find(start, b"\n\n").is_some())
    }

    fn is_complete(&self) -> bool {
        self.return_path.is_some() && !self.recipients.is_empty()
    }
}

impl Outgoing {
    /// Creates a message from its MIME form, or from the start of one that is streamed.
    ///
    /// # Errors
    /// Fails if the content is empty, or if neither the envelope nor the header has a sender and a
    /// recipient. Also fails if the recipients come from the header and one of them is unclear.
    pub fn from_raw(content: Bytes, envelope: RawEnvelope) -> Result<Outgoing, ApiError> {
        Outgoing::from_raw_with_default_domain(content, envelope, &|_| None)
    }

    /// Like [`Outgoing::from_raw`], but the header's addresses may lack a domain.
    ///
    /// # Errors
    /// As for [`Outgoing::from_raw`].
    pub fn from_raw_with_default_domain(
        content: Bytes,
        envelope: RawEnvelope,
        default_domain: DefaultDomain<'_>,
    ) -> Result<Outgoing, ApiError> {
        let field = envelope.content_field.as_str();
        if content.is_empty() {
            return Err(ApiError::invalid("the message is empty").at(field));
        }
        let mut scanner = HeaderScanner::default();
        if !envelope.is_complete() {
            let too_large = |error| ApiError::new(ErrorKind::TooLarge, error).at(field);
            scanner.push(&content).map_err(too_large)?;
        }
        let (header, body) = content.split_at(scanner.finish().size);
        let addresses = |name| header_addresses(header, name).map_err(|error| error.at(field));
        let (return_path, return_path_field) = match envelope.return_path {
            Some(address) => (address.mailbox, address.field),
            None => {
                let mut authors = addresses("Sender")?.into_iter().chain(addresses("From")?);
                let missing = "the message has no From header with an address; add one";
                let completed = || completed_addresses(header, "From", || default_domain(None));
                let author = authors.next().or_else(|| completed().into_iter().next());
                let author = author.ok_or_else(|| ApiError::invalid(missing).at(field))?;
                (author, field.to_owned())
            }
        };
        let mut recipients = to_recipients(envelope.recipients)?;
        if recipients.is_empty() {
            check_recipient_fields(header, body).map_err(|error| error.at(field))?;
            let found = header_recipients(header, || default_domain(Some(&return_path)));
            let found = found.map_err(|error| error.at(field))?;
            recipients.extend(found.into_iter().map(|mailbox| Recipient {
                mailbox,
                field: field.to_owned(),
            }));
        }
        Ok(Outgoing {
            return_path,
            return_path_field,
            recipients: distinct_recipients(recipients).map_err(|error| error.at(field))?,
            from_field: envelope.content_field,
            content: vec![content],
            labels: Labels::default(),
            send_at_ms: None,
        })
    }

    /// Returns the size of the content in bytes.
    pub fn size(&self) -> u64 {
        self.content.iter().map(|piece| piece.len() as u64).sum()
    }
}

/// Converts the addresses that a request gives as its recipients.
pub(crate) fn to_recipients(
    addresses: impl IntoIterator<Item = Address>,
) -> Result<Vec<Recipient>, ApiError> {
    let convert = |address: Address| {
        if address.hides_recipient {
            let message = "the text has several addresses; give each as an element of a list, or \
                 put the display name in quotes";
            return Err(ApiError::invalid(message).at(address.field));
        }
        Ok(Recipient {
            mailbox: address.mailbox,
            field: address.field,
        })
    };
    addresses.into_iter().map(convert).collect()
}

/// Removes repeated recipients and checks their number.
pub(crate) fn distinct_recipients(mut all: Vec<Recipient>) -> Result<Vec<Recipient>, ApiError> {
    if all.len() > 1 {
        let mut seen = HashSet::with_capacity(all.len());
        all.retain(|recipient| seen.insert(recipient.mailbox.clone()));
    }
    match all.len() {
        0 => Err(ApiError::invalid(
            "the message has no recipient; add a To, Cc or Bcc address",
        )),
        1..=RECIPIENTS_MAX => Ok(all),
        _ => Err(ApiError::invalid(format!(
            "the message has more than {RECIPIENTS_MAX} recipients; split it"
        ))),
    }
}

/// Fails if the message names recipients elsewhere than in the To, Cc and Bcc of its header.
fn check_recipient_fields(header: &[u8], body: &[u8]) -> Result<(), ApiError> {
    let is_present = |name: &&str| split_fields(header).any(|it| it.has_name(name.as_bytes()));
    if let Some(name) = RESENT_RECIPIENT_FIELDS.into_iter().find(is_present) {
        return Err(ApiError::invalid(format!(
            "the message has a {name} header, so its recipients are unclear; give them in the \
             request"
        )));
    }
    let has_ended = header.ends_with(b"\n\n") || header.ends_with(b"\n\r\n");
    match find_cut_off_field(body).filter(|_| !has_ended) {
        Some(name) => Err(ApiError::invalid(format!(
            "a line before the {name} header is not a header field; correct that line, or end the \
             header with a blank line"
        ))),
        None => Ok(()),
    }
}

/// Returns the recipients in To, Cc and Bcc.
fn header_recipients(
    header: &[u8],
    default_domain: impl FnOnce() -> Option<Domain>,
) -> Result<Vec<Mailbox>, ApiError> {
    let default_domain = LazyCell::new(default_domain);
    let parse = |text: &str| match Mailbox::parse(text, true) {
        // The bytes were not UTF-8.
        _ if text.contains(char::REPLACEMENT_CHARACTER) => Err(AddressError::BadLocalPart),
        Err(AddressError::NoDomain) => match &*default_domain {
            Some(domain) => Mailbox::parse(&format!("{text}@{domain}"), false),
            None => Err(AddressError::NoDomain),
        },
        parsed => parsed,
    };
    let mut found = Vec::new();
    for name in RECIPIENT_FIELDS {
        let invalid = |text: &str, reason: &dyn Display| {
            ApiError::invalid(format!(
                "the {name} header has the invalid recipient `{text:.100}`: {reason}; write each \
                 as \"Name\" <user@domain>, with commas between them"
            ))
        };
        for field in split_fields(header).filter(|field| field.has_name(name.as_bytes())) {
            let entries = parse_recipient_list(field.value);
            let has_address = entries.iter().any(|it| matches!(it, ListEntry::Address(_)));
            for entry in entries {
                match entry {
                    // Beside addresses, this is a person's name rather than a login.
                    ListEntry::Word(text) if has_address && text.contains(char::is_uppercase) => {
                        return Err(invalid(&text, &AddressError::NoDomain));
                    }
                    ListEntry::Address(text) | ListEntry::Word(text) => {
                        found.push(parse(&text).map_err(|error| invalid(&text, &error))?);
                    }
                    ListEntry::NamePart(_) => {}
                    ListEntry::Unclear(text) => {
                        return Err(invalid(&text, &"it is not exactly one address"));
                    }
                }
            }
        }
    }
    Ok(found)
}

/// Returns the addresses in all fields with the given name.
fn header_addresses(header: &[u8], name: &str) -> Result<Vec<Mailbox>, ApiError> {
    let fields = split_fields(header).filter(|field| field.has_name(name.as_bytes()));
    let addresses = fields.flat_map(|field| parse_address_list(field.value));
    let addresses: Option<Vec<Mailbox>> = addresses.collect();
    addresses.ok_or_else(|| ApiError::invalid(format!("the {name} header has an invalid address")))
}

/// Returns the addresses without a domain in all fields with the given name, in the default domain.
fn completed_addresses(
    header: &[u8],
    name: &str,
    default_domain: impl FnOnce() -> Option<Domain>,
) -> Vec<Mailbox> {
    let fields = split_fields(header).filter(|field| field.has_name(name.as_bytes()));
    let local_parts = fields.flat_map(|field| {
        let mut spans = address_spans(field.value);
        let has_full_entry =
            spans.any(|span| span.is_bracketed || field.value[span.range].contains(&b'@'));
        address_spans(field.value).filter_map(move |span| {
            let text = str::from_utf8(&field.value[span.range]).ok()?;
            // In `Doe, John <j@x.example>`, the first word is part of a name. A login name is in
            // lower case, and `undisclosed-recipients` is a group name that lacks its colon.
            let is_login =
                span.is_bracketed || !has_full_entry || !text.contains(char::is_uppercase);
            let is_other = text.contains(['@', '"', '?']) || text.starts_with("undisclosed");
            (is_login && !is_other).then_some(text)
        })
    });
    let mut local_parts = local_parts.peekable();
    let Some(domain) = local_parts.peek().and_then(|_| default_domain()) else {
        return Vec::new();
    };
    let complete = |local| Mailbox::parse(&format!("{local}@{domain}"), false).ok();
    local_parts.filter_map(complete).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE: &str = "From: Shop <shop@shop.example>\nTo: a@x.example,\n \
        \"B, b@y\" <b@x.example>\nCc: team: a@x.example;\nBcc: c@x.example\n\n\
        To: body@x.example\n";

    fn from_raw(text: &str, envelope: RawEnvelope) -> Result<Outgoing, ApiError> {
        Outgoing::from_raw(Bytes::copy_from_slice(text.as_bytes()), envelope)
    }

    fn recipients(outgoing: &Outgoing) -> Vec<String> {
        let all = outgoing.recipients.iter();
        all.map(|it| it.mailbox.to_string()).collect()
    }

    #[test]
    fn the_header_supplies_only_what_the_envelope_lacks() {
        let outgoing = from_raw(MESSAGE, RawEnvelope::default()).unwrap();
        assert_eq!(outgoing.return_path.to_string(), "shop@shop.example");
        let all = ["a@x.example", "b@x.example", "c@x.example"];
        assert_eq!(recipients(&outgoing), all);
        assert_eq!(outgoing.content, [MESSAGE]);

        let envelope = RawEnvelope {
            recipients: vec![Address::parse("d@x.example", "to").unwrap()],
            ..RawEnvelope::default()
        };
        let outgoing = from_raw(&format!("Sender: s@shop.example\n{MESSAGE}"), envelope).unwrap();
        assert_eq!(outgoing.return_path.to_string(), "s@shop.example");
        assert_eq!(recipients(&outgoing), ["d@x.example"]);
    }

    #[test]
    fn a_capitalized_login_name_is_a_recipient_unless_it_may_be_part_of_a_name() {
        let text = "From: a@b\nTo: Root, ann\nCc: Doe, John <j@x.example>\n\n";
        let domain = |_: Option<&Mailbox>| Domain::parse("shop.example").ok();
        let outgoing =
            Outgoing::from_raw_with_default_domain(text.into(), RawEnvelope::default(), &domain);
        let all = ["Root@shop.example", "ann@shop.example", "j@x.example"];
        assert_eq!(recipients(&outgoing.unwrap()), all);
    }

    #[test]
    fn no_recipient_in_the_header_is_guessed_or_left_out() {
        let domain = |_: Option<&Mailbox>| Domain::parse("shop.example").ok();
        for (fields, expected) in [
            (&b"To: jo anne@x.example"[..], "`jo anne@x.example`"),
            (b"Cc: jo@x.example@y.example", "the Cc header"),
            (b"Bcc: jo@x.example, Anne Miller", "`Anne Miller`"),
            (b"Cc: Anne, jo@x.example", "`Anne`"),
            (b"Cc: j\xf6@x.example", "the Cc header"),
            (b"Resent-To: jo@x.example", "Resent-To"),
            (b"Subject: two\nlines\nBcc: jo@x.example", "before the Bcc"),
        ] {
            let text = [b"From: a@b\nTo: c@x.example\n", fields, b"\n\n"].concat();
            let outgoing =
                Outgoing::from_raw_with_default_domain(text.into(), Default::default(), &domain);
            let error = outgoing.unwrap_err();
            assert!(error.message.contains(expected), "{error}");
        }
        let error = from_raw(
            "From: a@b\nTo: c@x.example, root\n\n",
            RawEnvelope::default(),
        );
        assert!(error.unwrap_err().message.contains("`root`"));
    }

    #[test]
    fn a_display_name_must_not_hide_a_recipient() {
        for (text, is_accepted) in [
            ("jo@x.example Anne <anne@x.example>", false),
            ("12\" jo@x.example, Anne <anne@x.example>", false),
            ("\"jo@x.example\" <anne@x.example>", true),
            ("Anne@x.example <anne@x.example>", true),
        ] {
            let converted = to_recipients([Address::parse(text, "to").unwrap()]);
            assert_eq!(converted.is_ok(), is_accepted, "{text}");
        }
    }

    #[test]
    fn a_streamed_message_is_ready_when_its_header_has_ended() {
        let end = MESSAGE.find("\n\n").unwrap() + 2;
        for length in 0..MESSAGE.len() {
            let ready = RawEnvelope::default().is_ready(&MESSAGE.as_bytes()[..length]);
            assert_eq!(ready, length >= end, "{length}");
        }
    }

    #[test]
    fn an_unusable_header_is_refused() {
        for (text, expected) in [
            ("", "is empty"),
            ("To: a@x.example\n\n", "no From"),
            ("From: a@b\nTo: nobody:;\n\n", "no recipient"),
            ("From: a@b\nCc: c@d, e@-f\n\n", "the Cc header"),
            (&"To: a@x.example\n".repeat(20_000), "longer than"),
        ] {
            let error = from_raw(text, RawEnvelope::default()).unwrap_err();
            assert!(error.message.contains(expected), "{error}");
        }
    }
}
