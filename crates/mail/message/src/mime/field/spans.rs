//! Locates the addresses in an address list, so that they can be replaced without touching display
//! names, comments or folding.

use std::ops::Range;

use super::addresses::split_lexemes;

/// The position of one entry's address in an address list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressSpan {
    /// The bytes of the address, without angle brackets. They are not validated and may lack a
    /// domain.
    pub range: Range<usize>,
    /// The address is in angle brackets, so it is not part of a display name.
    pub is_bracketed: bool,
}

/// What has been read of one entry of the list.
#[derive(Default)]
struct ListEntry {
    bracketed: Option<Range<usize>>,
    last_word_with_at: Option<Range<usize>>,
    last_word: Range<usize>,
    word_count: usize,
}

impl ListEntry {
    fn add_text(&mut self, range: Range<usize>, has_at: bool) {
        // A quoted local part and its domain are separate lexemes.
        if self.word_count == 0 || self.last_word.end != range.start {
            self.word_count += 1;
            self.last_word.start = range.start;
        }
        self.last_word.end = range.end;
        if has_at {
            self.last_word_with_at = Some(self.last_word.clone());
        }
    }

    fn into_span(self) -> Option<AddressSpan> {
        let is_bracketed = self.bracketed.is_some();
        let only_word =
            Some(self.last_word).filter(|word| self.word_count == 1 && !word.is_empty());
        let range = self.bracketed.or(self.last_word_with_at).or(only_word)?;
        Some(AddressSpan {
            range,
            is_bracketed,
        })
    }
}

/// Returns the address of each entry of an address list: the text in angle brackets, or else the
/// word with an `@`, or else the entry's only word. Takes linear time and does not allocate.
pub fn address_spans(value: &[u8]) -> impl Iterator<Item = AddressSpan> {
    let (mut lexemes, mut end) = (split_lexemes(value), 0);
    std::iter::from_fn(move || {
        let mut entry = ListEntry::default();
        for lexeme in lexemes.by_ref() {
            let start = end + lexeme.space.len();
            end = start + lexeme.text.len();
            match lexeme.text {
                b"," | b";" => {
                    if let Some(span) = std::mem::take(&mut entry).into_span() {
                        return Some(span);
                    }
                }
                // The text before a colon names a group.
                b":" => entry = ListEntry::default(),
                [b'(', .., b')'] => {}
                [b'<', inside @ .., b'>'] => {
                    let first = end - 1 - inside.trim_ascii_start().len();
                    entry.bracketed = Some(first..first + inside.trim_ascii().len());
                }
                b"<" | b">" => entry.word_count += 1,
                [b'"', ..] => entry.add_text(start..end, false),
                text => entry.add_text(start..end, text.contains(&b'@')),
            }
        }
        entry.into_span()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn finds_addresses_but_not_names_comments_or_groups() {
        for (value, expected) in [
            (" root (Cron Daemon)\r\n", "root"),
            ("root,ann , \r\n\tbob@x.example", "root|ann|bob@x.example"),
            ("\"Doe, <j@y>\" < j@x.example >", "j@x.example"),
            ("b@y.example <root>", "root"),
            ("(a, (b@c)) \"a b\"@x.example", "\"a b\"@x.example"),
            ("team: a, B <b>; c", "a|b|c"),
            ("Shop <a@x.example", "a@x.example"),
            ("undisclosed-recipients:;", ""),
            ("Cron Daemon", ""),
        ] {
            let found = address_spans(value.as_bytes()).map(|span| &value[span.range]);
            assert_eq!(found.collect::<Vec<_>>().join("|"), expected, "{value}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(39),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn spans_are_ordered_and_within_the_value(value in "[a@<>()\"\\\\,:;. \u{fc}]{0,60}") {
            let mut end = 0;
            for AddressSpan { range, .. } in address_spans(value.as_bytes()) {
                prop_assert!(end <= range.start && value.get(range.clone()).is_some());
                end = range.end;
            }
        }
    }
}
