//! Parses the tag lists of signatures and key records (RFC 6376 section 3.2).

use std::collections::HashMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_PAD_INDIFFERENT;

/// Values by name, without the white space around them.
#[derive(Debug, Default)]
pub(super) struct Tags<'a>(HashMap<&'a str, &'a str>);

impl<'a> Tags<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Tags<'a>, &'static str> {
        let mut tags = Tags::default();
        for tag in text.split(';').filter(|tag| !tag.trim_ascii().is_empty()) {
            let (name, value) = tag.split_once('=').ok_or("a tag has no value")?;
            if tags
                .0
                .insert(name.trim_ascii(), value.trim_ascii())
                .is_some()
            {
                return Err("a tag stands twice");
            }
        }
        Ok(tags)
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        self.0.get(name).copied()
    }

    /// Returns whether the colon-separated tag `name` contains `word`, or `None` if the tag is
    /// absent.
    pub(super) fn lists(&self, name: &str, word: &str) -> Option<bool> {
        let mut words = self.get(name)?.split(':');
        Some(words.any(|listed| listed.trim_ascii().eq_ignore_ascii_case(word)))
    }
}

/// Decodes base64, ignoring whitespace.
pub(super) fn base64(value: &str) -> Option<Vec<u8>> {
    let mut packed = value.as_bytes().to_vec();
    packed.retain(|byte| !byte.is_ascii_whitespace());
    STANDARD_PAD_INDIFFERENT.decode(packed).ok()
}
