//! Addresses with display names, as requests write them.

use message::Mailbox;
use message::limits::MAILBOX_BYTES_MAX;
use message::mime::WORD_BYTES_MAX;
use message::recipients::name_hides_recipient;

use crate::error::{ApiError, check_header_text};
use crate::limits::{NAME_BYTES_MAX, RECIPIENTS_MAX};

/// A valid address with an optional display name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    pub(crate) name: DisplayName,
    /// The address itself, with its domain in A-labels.
    pub mailbox: Mailbox,
    /// The field of the request that it came from.
    pub field: String,
    /// The display name has another address without quotes, so the text may mean two recipients.
    pub(crate) hides_recipient: bool,
}

/// A display name. It has no control characters other than tabs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DisplayName {
    None,
    /// Text that the recipient sees exactly as it is.
    Text(String),
    /// Atoms, some of which the client has encoded (RFC 2047).
    Encoded(String),
}

impl Address {
    /// Creates an address from a literal display name and `local@domain`.
    ///
    /// # Errors
    /// Fails if either is invalid.
    pub fn new(
        name: Option<&str>,
        email: &str,
        field: impl Into<String>,
    ) -> Result<Address, ApiError> {
        let field = field.into();
        let name = name.unwrap_or_default();
        let mailbox = check_header_text("display name", name, NAME_BYTES_MAX).and_then(|()| {
            Mailbox::parse(email.trim_matches(' '), true)
                .map_err(|error| ApiError::invalid(format!("invalid email address: {error}")))
        });
        match mailbox {
            Ok(mailbox) => Ok(Address {
                name: match name.trim_ascii() {
                    "" => DisplayName::None,
                    name => DisplayName::Text(name.to_owned()),
                },
                mailbox,
                field,
                hides_recipient: false,
            }),
            Err(error) => Err(error.at(field)),
        }
    }

    /// Parses `local@domain` or `Name <local@domain>`. The name may be quoted or have encoded
    /// words, but needs neither.
    ///
    /// # Errors
    /// Fails if the text is not exactly one address.
    pub fn parse(text: &str, field: impl Into<String>) -> Result<Address, ApiError> {
        if let Err(error) = check_header_text("address", text, NAME_BYTES_MAX + MAILBOX_BYTES_MAX) {
            return Err(error.at(field));
        }
        let text = text.trim_ascii();
        // An unpaired quote, as in `12" Records`, hides the bracket from the first search.
        let bracket = find_unquoted(text, b'<').or_else(|| text.rfind('<'));
        let (Some(bracket), Some(text)) = (bracket, text.strip_suffix('>')) else {
            return Address::new(None, text, field);
        };
        let (name, email) = (text[..bracket].trim_ascii(), &text[bracket + 1..]);
        let has = |byte| find_unquoted(name, byte).is_some();
        if has(b'@') && (has(b',') || has(b';')) {
            // Reading the first address as part of a name would silently lose a recipient.
            let message = "the text has several addresses; give each as an element of a list";
            return Err(ApiError::invalid(message).at(field));
        }
        let mut address = Address::new(Some(&unquote(name)), email, field)?;
        address.hides_recipient = name_hides_recipient(name, email.trim_ascii());
        if let DisplayName::Text(name) = &mut address.name
            && has_encoded_words(name)
        {
            address.name = DisplayName::Encoded(std::mem::take(name));
        }
        Ok(address)
    }

    /// Parses addresses that are separated by commas. A comma before the first `@` of an element
    /// belongs to its display name.
    ///
    /// # Errors
    /// Fails if an address is invalid, or if there are more than a message can have.
    pub fn parse_list(text: &str, field: impl Into<String>) -> Result<Vec<Address>, ApiError> {
        let field = field.into();
        let mut addresses = Vec::new();
        let mut rest = text.trim_ascii();
        while !rest.is_empty() {
            if addresses.len() == RECIPIENTS_MAX {
                let message = format!("the list has more than {RECIPIENTS_MAX} addresses");
                return Err(ApiError::invalid(message).at(field));
            }
            let comma = find_unquoted(rest, b'@')
                .and_then(|at| find_unquoted(&rest[at..], b',').map(|comma| at + comma));
            let (first, after) = comma.map_or((rest, ""), |at| (&rest[..at], &rest[at + 1..]));
            addresses.push(Address::parse(first, field.as_str())?);
            rest = after.trim_ascii_start();
        }
        Ok(addresses)
    }
}

/// Returns the offset of the first `wanted` byte outside quoted strings.
fn find_unquoted(text: &str, wanted: u8) -> Option<usize> {
    let (mut quoted, mut escaped) = (false, false);
    text.bytes().position(|byte| {
        if !std::mem::take(&mut escaped) {
            escaped = quoted && byte == b'\\';
            quoted ^= byte == b'"';
        }
        !quoted && byte == wanted
    })
}

/// Returns the content of `text` if that is one quoted string, or else `text` itself.
pub(crate) fn unquote(text: &str) -> String {
    let Some(inside) = text.strip_prefix('"').and_then(|it| it.strip_suffix('"')) else {
        return text.to_owned();
    };
    let mut plain = String::with_capacity(inside.len());
    let mut chars = inside.chars();
    while let Some(next) = chars.next() {
        match next {
            '"' => return text.to_owned(),
            '\\' => plain.extend(chars.next()),
            other => plain.push(other),
        }
    }
    plain
}

/// Returns whether a name has encoded words, and can be written without quotes.
fn has_encoded_words(name: &str) -> bool {
    let is_safe = |byte: u8| byte.is_ascii_graphic() && !b"()<>[]:;@\\,\"".contains(&byte);
    let mut words = name.split_ascii_whitespace();
    name.contains("=?")
        && words.all(|word| word.len() <= WORD_BYTES_MAX && word.bytes().all(is_safe))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(name: &str) -> DisplayName {
        DisplayName::Text(name.to_owned())
    }

    #[test]
    fn common_forms_are_understood() {
        let encoded = "=?utf-8?q?J=C3=BCrgen?=";
        for (input, name, mailbox) in [
            (" a@shop.example ", DisplayName::None, "a@shop.example"),
            ("<a@shop.example>", DisplayName::None, "a@shop.example"),
            (
                "Shop, Inc. <a@b.example>",
                text("Shop, Inc."),
                "a@b.example",
            ),
            (r#""A \"<x@y>,\"" <a@b>"#, text(r#"A "<x@y>,""#), "a@b"),
            (r#"12" Records <a@b>"#, text(r#"12" Records"#), "a@b"),
            (r#""A" and "B" <a@b>"#, text(r#""A" and "B""#), "a@b"),
            (r#"A <"x<y"@b>"#, text("A"), r#""x<y"@b"#),
            (
                "Jü <ü@Bücher.example>",
                text("Jü"),
                "ü@xn--bcher-kva.example",
            ),
            (
                &format!("{encoded} <a@b>"),
                DisplayName::Encoded(encoded.to_owned()),
                "a@b",
            ),
        ] {
            let address = Address::parse(input, "/to").unwrap();
            assert_eq!(address.name, name, "{input}");
            assert_eq!(address.mailbox.to_string(), mailbox, "{input}");
        }
    }

    #[test]
    fn anything_but_one_address_is_refused() {
        for input in [
            "",
            ">",
            "<>",
            "Shop",
            "a@b, c@d",
            "a@b, C <c@d>",
            "A <a@b>, C <c@d>",
            "A <a@b",
            "a@b\n",
            "A\r\nBcc: x@y <a@b>",
        ] {
            let error = Address::parse(input, "/to").unwrap_err();
            assert_eq!(error.field.as_deref(), Some("/to"), "{input}");
        }
    }

    #[test]
    fn a_list_is_split_only_between_addresses() {
        let list = Address::parse_list(r#"a@b, Doe, J <c@d>, "e@f, g" <h@i>,"#, "to").unwrap();
        let names: Vec<_> = list.into_iter().map(|address| address.name).collect();
        assert_eq!(names, [DisplayName::None, text("Doe, J"), text("e@f, g")]);
    }
}
