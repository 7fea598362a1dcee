//! The domains that a message claims to be from (RFC 7489 section 6.6.1). A From that is malformed or stands twice is no way round
//! a policy: each domain that a reader may be shown is judged.

use mail::{Host, author};

use super::{DmarcResult, Policy};
use crate::header::Field;
use crate::{Outcome, text};

/// Domains in From that are judged, at one tree walk each; mail has one. A message with more is refused where policies are enforced,
/// for any of the others may have a policy.
pub const AUTHOR_DOMAINS_MAX: usize = 8;

/// What From says.
#[derive(Debug, Default)]
pub(crate) struct AuthorDomains {
    /// Each once, as lower-case A-labels.
    pub(crate) domains: Vec<String>,
    too_many: bool,
    fields: usize,
    /// An address has no valid domain, or readers may differ on which it has.
    unreadable: bool,
}

impl AuthorDomains {
    pub(crate) fn from_fields(fields: &[Field<'_>]) -> AuthorDomains {
        let mut authors = AuthorDomains::default();
        for field in fields.iter().filter(|field| field.is("from")) {
            authors.fields += 1;
            authors.read(field.value);
        }
        authors
    }

    fn read(&mut self, value: &[u8]) {
        // The first has the domains of addresses that are not valid, the second all addresses of a malformed mailbox.
        let domains = author::domains(value);
        let addresses = author::from_addresses(&[b"From:", value].concat());
        for domain in domains.iter().flatten() {
            self.add(domain);
        }
        for mailbox in addresses.iter().flatten() {
            if let Host::Domain(domain) = mailbox.host() {
                self.add(domain.as_str());
            }
        }
        let text = String::from_utf8_lossy(value);
        let joined = dots_joined(&text);
        for domain in author::domains(joined.as_bytes()).iter().flatten() {
            self.add(domain);
        }
        // A local part that is merely not valid leaves no doubt about the domain, and people have such addresses.
        let in_doubt = addresses.iter().any(Option::is_none)
            && (addresses.len() > domains.len() || has_encoded_local_part(&text));
        if in_doubt || domains.iter().any(Option::is_none) {
            self.unreadable = true;
            // Nobody knows what a reader makes of this, so all that looks like an address counts, in quotes and comments too.
            for text in [&*text, &joined] {
                for domain in text.split('@').skip(1).filter_map(leading_domain) {
                    self.add(&domain);
                }
            }
        }
    }

    fn add(&mut self, domain: &str) {
        if self.domains.iter().any(|known| known == domain) {
            return;
        }
        match self.domains.len() < AUTHOR_DOMAINS_MAX {
            true => self.domains.push(domain.to_owned()),
            false => self.too_many = true,
        }
    }

    /// The result for what is wrong with From, beside those for its domains; there is one where it has no domain.
    pub(crate) fn invalid_from_result(&self) -> Option<DmarcResult> {
        let (disposition, reason) = match self.fields {
            _ if self.too_many => {
                let reason = format!("From names more than {AUTHOR_DOMAINS_MAX} domains");
                (Policy::Reject, reason)
            }
            0 => (Policy::None, "the message has no From field".into()),
            2.. => (Policy::None, "the message has several From fields".into()),
            _ if self.unreadable || self.domains.is_empty() => {
                (Policy::None, "From has no valid domain".into())
            }
            _ => return None,
        };
        Some(DmarcResult {
            outcome: Outcome::PermError,
            domain: None,
            policy: None,
            disposition,
            reason: Some(reason),
        })
    }
}

/// Without comments, and without white space beside dots, both of which may stand within a domain (RFC 5322 section 4.4).
fn dots_joined(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let (mut depth, mut quoted, mut escaped, mut gap) = (0_usize, false, false, false);
    for c in text.chars() {
        let in_comment = depth > 0;
        match c {
            _ if std::mem::take(&mut escaped) => {}
            '\\' => escaped = quoted || in_comment,
            '"' if !in_comment => quoted = !quoted,
            '(' if !quoted => depth += 1,
            ')' if in_comment => depth -= 1,
            _ => {}
        }
        if in_comment || depth > 0 || c.is_whitespace() {
            gap = true;
            continue;
        }
        if std::mem::take(&mut gap) && c != '.' && !out.ends_with('.') {
            out.push(' ');
        }
        out.push(c);
    }
    out
}

/// Some readers decode it, and show the address that it holds (RFC 2047 section 5 forbids it).
fn has_encoded_local_part(text: &str) -> bool {
    text.rsplit('@').skip(1).any(|before| {
        let local = before.trim_end().rsplit(['<', ' ', '\t']).next();
        local.is_some_and(|local| local.contains("?="))
    })
}

/// The domain that a text begins with, whatever signs stand around it.
fn leading_domain(text: &str) -> Option<String> {
    let mut words = text.split(|c: char| !c.is_alphanumeric() && !matches!(c, '.' | '-' | '_'));
    let word = words.find(|word| !word.is_empty())?;
    text::domain(word.trim_matches(['.', '-', '_']))
}
