//! Prepares the text of an SMTP reply for matching against reply rules.
//!
//! Replies echo addresses, host names and URLs that a sender chose. If rules matched those, one
//! message could pause a provider for everybody. Each is therefore replaced by `@`, which no rule's
//! phrase contains.

/// Maximum bytes of a reply that reply rules search: eight full lines. Bounded because the next hop
/// controls the length and every rule scans the text.
const SEARCH_BYTES_MAX: usize = 4 << 10;
/// Replaces a sender-chosen name that a reply echoes. A letter, so that an address or host name
/// around it is still recognized, and upper case, so that no rule's lower-case phrase can match it.
const ECHOED_NAME_PLACEHOLDER: char = 'X';

/// A reply's text in lower case, with single spaces.
pub(crate) struct NormalizedReplyText {
    without_addresses: String,
    without_names: String,
}

impl NormalizedReplyText {
    /// Normalizes a reply's text and removes addresses and names from it. `echoed` lists additional
    /// names to remove, in the form that [`normalize_text`] returns.
    pub(crate) fn new(text: &str, echoed: &[String]) -> NormalizedReplyText {
        let mut head = &text[..text.floor_char_boundary(SEARCH_BYTES_MAX)];
        if head.len() < text.len() {
            // Drop the last word if the text was truncated, since it may be the start of an
            // address.
            head = head.trim_end_matches(is_local_part_char);
        }
        let mut text = normalize_text(head);
        for name in echoed {
            text = mask_word(&text, name);
        }
        let without_addresses = without_addresses(&text);
        NormalizedReplyText {
            without_names: without_names(&without_addresses),
            without_addresses,
        }
    }

    /// The text without addresses, and without host names and URLs unless `with_names` is set.
    pub(crate) fn searchable_text(&self, with_names: bool) -> &str {
        if with_names {
            &self.without_addresses
        } else {
            &self.without_names
        }
    }
}

/// Returns true if the text contains a host name, a URL or something in angle brackets.
pub(crate) fn contains_host_name_or_url(text: &str) -> bool {
    without_names(text) != text
}

/// Returns the forms in which a server may echo an address or host name: the domain, and the local
/// part as written, unquoted, and split at the `+` of a subaddress.
pub(crate) fn spellings_echoed_in_replies(name: &str) -> Vec<String> {
    let (local, domain) = name.rsplit_once('@').unwrap_or(("", name));
    let unquoted = local.replace(['"', '\\'], "");
    let (user, detail) = unquoted.split_once('+').unwrap_or_default();
    let forms = [domain, local, &unquoted, user, detail].map(normalize_text);
    forms.into_iter().filter(|form| !form.is_empty()).collect()
}

/// Replaces `word` by [`ECHOED_NAME_PLACEHOLDER`] wherever it is not part of a longer word.
fn mask_word(text: &str, word: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut copied = 0;
    for (at, _) in text.match_indices(word) {
        let end = at + word.len();
        let is_inside = text[..at].ends_with(char::is_alphanumeric)
            || text[end..].starts_with(char::is_alphanumeric);
        if !is_inside {
            out.push_str(&text[copied..at]);
            out.push(ECHOED_NAME_PLACEHOLDER);
            copied = end;
        }
    }
    out + &text[copied..]
}

fn without_addresses(text: &str) -> String {
    let mut parts = text.split('@');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(is_domain_char);
        let begin = start_of_local_part(&out, rest.starts_with('>'));
        out.truncate(begin);
        out.push('@');
        out.push_str(rest);
    }
    out
}

fn without_names(text: &str) -> String {
    // Turn `example[.]com`, which spam filters write to disable links, back into a recognizable
    // host name.
    let text = mask_angle_bracket_spans(text).replace("[.]", ".");
    let words: Vec<String> = text.split(' ').map(word_without_names).collect();
    words.join(" ")
}

/// Replaces each `<...>` span with `@`. Servers put local parts, client names and message ids in
/// angle brackets.
fn mask_angle_bracket_spans(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for part in text.split_inclusive('>') {
        match part.rfind('<').filter(|_| part.ends_with('>')) {
            Some(open) => out.extend([&part[..open], "@"]),
            None => out.push_str(part),
        }
    }
    out
}

fn word_without_names(word: &str) -> String {
    let mut out = String::with_capacity(word.len());
    let mut rest = word;
    while let Some(start) = rest.find(is_domain_char) {
        out.push_str(&rest[..start]);
        let tail = rest[start..].trim_start_matches(is_domain_char);
        let run = &rest[start..rest.len() - tail.len()];
        let is_host = is_host_name(run);
        let after_port = tail.trim_start_matches(|c: char| c == ':' || c.is_ascii_digit());
        if tail.starts_with("://") || is_host && after_port.starts_with(['/', '?', '#']) {
            // A URL runs to the end of the word.
            return out + "@";
        }
        out.push_str(if is_host { "@" } else { run });
        rest = tail;
    }
    out + rest
}

/// Returns true if two labels are joined by a dot and the second has a letter, so `4.7.28` is not a
/// name.
fn is_host_name(run: &str) -> bool {
    let mut pairs = run.split('.').zip(run.split('.').skip(1));
    pairs.any(|(label, next)| !label.is_empty() && next.contains(char::is_alphabetic))
}

/// Returns the offset of the local part at the end of `before`. A quoted one may contain spaces,
/// and some servers echo it unquoted in angle brackets.
fn start_of_local_part(before: &str, in_brackets: bool) -> usize {
    let bracket = before.rfind(['<', '>']);
    let bracket = bracket.filter(|&at| in_brackets && before[at..].starts_with('<'));
    let quote = before.strip_suffix('"').and_then(|inner| {
        let mut quotes = inner.rmatch_indices('"').map(|(at, _)| at);
        quotes.find(|&at| !inner[..at].ends_with('\\'))
    });
    let plain = before.trim_end_matches(is_local_part_char).len();
    [bracket, quote]
        .into_iter()
        .flatten()
        .fold(plain, usize::min)
}

fn is_local_part_char(c: char) -> bool {
    !c.is_whitespace() && !"<>()[],;:\"@".contains(c)
}

fn is_domain_char(c: char) -> bool {
    c.is_alphanumeric() || "-._".contains(c)
}

/// Lowercases the text and collapses whitespace to single spaces.
pub(crate) fn normalize_text(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ").to_lowercase()
}
