//! Classifies the diagnostic of a failed recipient.

use events::{BounceOrComplaint, Reason};
use message::EnhancedCode;

use super::{exempt_from_suppression, to_truncated_line};

/// Local parts of addresses that a bounce names as its author or as a contact.
const ROLE_LOCAL_PARTS: &[&str] = &["abuse", "mailer-daemon", "postmaster", "support"];

/// Hints about a rejection, taken from the text around its diagnostic.
#[derive(Clone, Copy, Default)]
pub(super) struct DiagnosticContext {
    /// The diagnostic may concern the sender or an alias target, or the text contradicts it.
    pub(super) is_unreliable: bool,
    /// The rejection came after the message data. Some filters reply "user unknown" there to hide
    /// the filtering.
    pub(super) is_after_content: bool,
}

/// Classifies the diagnostic for `recipient` (lower case) and returns the event detail, without a
/// reporter.
///
/// The remote server's reply takes precedence. The `stated` status is only the reporting server's
/// summary: Sendmail uses 5.1.1 for any 550, and Exim uses 5.0.0 for everything.
pub(super) fn classify_diagnostic(
    text: &str,
    stated: Option<EnhancedCode>,
    recipient: &str,
    context: DiagnosticContext,
) -> BounceOrComplaint {
    let text = to_truncated_line(text);
    // Exchange Online writes its own summary, an arrow, and then the reply.
    let after_arrow = text
        .rsplit_once("->")
        .and_then(|(_, rest)| find_smtp_reply(rest));
    let (code, reply) = match after_arrow.or_else(|| find_smtp_reply(&text)) {
        Some((code, reply)) => (code, &reply[3..]),
        None => (0, &*text),
    };
    let quoted = find_enhanced_status(reply);
    let is_bad_address =
        |status: &EnhancedCode| matches!((status.subject, status.detail), (1, 1 | 3 | 6));
    let deciding = quoted.or(stated.filter(|status| code == 0 || !is_bad_address(status)));
    let enhanced = deciding
        .map(|status| status.to_string())
        .unwrap_or_default();
    let reason = match smtp::client::classify_rejection(code, &enhanced, reply) {
        // The IP address in "connection refused" is the remote server's, not ours.
        Reason::Reputation if code == 0 && reply.to_lowercase().contains("connection refused") => {
            Reason::Connection
        }
        reason => reason,
    };
    let statuses = || [quoted, stated].into_iter().flatten();
    let specific = statuses().find(|status| status.subject != 0);
    let status = specific.or(quoted).or(stated);
    let mut detail = BounceOrComplaint {
        status: status
            .map(|status| status.to_string())
            .unwrap_or_default()
            .into(),
        reason: Some(reason),
        text: text.clone(),
        ..BounceOrComplaint::default()
    };
    let is_temporary = code / 100 == 4 || statuses().any(|status| status.class == 4);
    // Status subject 2 (X.2.X) implies that the mailbox exists.
    let may_be_filter =
        context.is_after_content && code == 550 || stated.is_some_and(|status| status.subject == 2);
    if context.is_unreliable
        || is_temporary
        || may_be_filter && !quoted.as_ref().is_some_and(is_bad_address)
        || names_only_others(reply, recipient)
    {
        exempt_from_suppression(&mut detail);
    }
    detail
}

/// Returns the first 4xx or 5xx reply code in `text`, and the text from that code on.
pub(super) fn find_smtp_reply(text: &str) -> Option<(u16, &str)> {
    let bytes = text.as_bytes();
    (0..bytes.len().saturating_sub(2)).find_map(|at| {
        let [b'4' | b'5', b'0'..=b'7', b'0'..=b'9', after @ ..] = &bytes[at..] else {
            return None;
        };
        let starts_word = at == 0 || b" \t([<>'\":;".contains(&bytes[at - 1]);
        let ends_word = after.first().is_none_or(|b| b" -:;,".contains(b));
        // Skip digit groups such as phone numbers. An enhanced status code or IP address has a dot
        // earlier.
        let rest = after.get(1..).unwrap_or_default();
        let digits = rest
            .iter()
            .take(4)
            .take_while(|b| b.is_ascii_digit())
            .count();
        let is_number = digits > 0 && rest.get(digits) != Some(&b'.');
        if !starts_word || !ends_word || is_number {
            return None;
        }
        Some((text[at..at + 3].parse().ok()?, &text[at..]))
    })
}

/// Returns the first enhanced status code in `text` that is not a success (2.x.x).
pub(super) fn find_enhanced_status(text: &str) -> Option<EnhancedCode> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '.')
        .filter_map(|word| EnhancedCode::parse(word.trim_end_matches('.')))
        .find(|status| status.class != 2)
}

/// Returns the words of `text` that look like email addresses, in lower case.
pub(super) fn find_email_addresses(text: &str) -> impl Iterator<Item = String> {
    text.split(|c: char| c.is_whitespace() || "<>()[]\",;:".contains(c))
        .filter_map(|word| {
            let (local, domain) = word.split_once('@')?;
            let local = local.trim_start_matches(['\'', '*', '`']);
            let is_domain = |c: char| c.is_alphanumeric() || "-._".contains(c);
            // Sendmail writes `bob@example.org... User unknown`.
            let domain = domain.split(|c| !is_domain(c)).next()?.split("..").next()?;
            let domain = domain.trim_end_matches('.');
            (!local.is_empty() && !domain.is_empty())
                .then(|| format!("{local}@{domain}").to_lowercase())
        })
}

/// Whether an address (lower case) is that of a role, such as `postmaster`.
pub(super) fn is_role_address(address: &str) -> bool {
    address
        .split_once('@')
        .is_some_and(|(local, _)| ROLE_LOCAL_PARTS.contains(&local))
}

/// Whether a reply is about another address, such as the target of a forward or the sender.
fn names_only_others(reply: &str, recipient: &str) -> bool {
    let named: Vec<String> = find_email_addresses(reply).collect();
    named.iter().any(|one| !is_role_address(one)) && !named.iter().any(|one| one == recipient)
}
