//! Converts `header_checks` and `smtp_header_checks` to header rules (header_checks(5)).

use serde_json::{Value, json};

use super::output::validate_in_domain;
use crate::input::pattern::{HeaderPattern, header_patterns, substitute};
use crate::input::syntax::split_word;
use crate::input::{Entry, Postfix};
use crate::report::{Outcome, Report};

/// Fields that nearly every message has once, so that `PREPEND` before them is unconditional.
const USUAL_FIELDS: [&str; 5] = ["From", "To", "Subject", "Date", "Message-ID"];

/// The header settings of every outbound domain.
#[derive(Default)]
pub(super) struct HeaderRules {
    pub rules: Vec<Value>,
    pub hides_client: bool,
}

impl HeaderRules {
    pub fn read(postfix: &Postfix<'_>, has_inbound: bool, rewrites_from: bool) -> HeaderRules {
        let (mut all, report) = (HeaderRules::default(), &postfix.report);
        for setting in ["header_checks", "smtp_header_checks"] {
            let mut changes_mail = false;
            // The fields that earlier lines may match. Postfix applies only the first match.
            let mut earlier: Vec<String> = Vec::new();
            let tables = postfix.tables(setting, Outcome::Restriction);
            for entry in tables.iter().flat_map(|table| &table.entries) {
                let patterns = header_patterns(&entry.key);
                let is_carried = all.add_line(report, entry, patterns.as_deref());
                changes_mail |= is_carried;
                for name in patterns.iter().flatten().map(|one| one.name.to_lowercase()) {
                    let overlaps = |one: &String| covers(one, &name) || covers(&name, one);
                    if is_carried && earlier.iter().any(overlaps) {
                        let text = "an earlier line matches the same field, and unlike Postfix, \
                                    Postroad applies both; check outbound.headers";
                        report.differs(&entry.origin, text);
                    }
                    if is_carried && name == "from" && rewrites_from && setting == "header_checks" {
                        let text = "Postroad applies this rule after the senderMap, not before it";
                        report.differs(&entry.origin, text);
                    }
                    if !earlier.contains(&name) {
                        earlier.push(name);
                    }
                }
            }
            if changes_mail && has_inbound {
                let text = "header rules apply only to mail from clients that may relay";
                report.differs(setting, text);
            }
        }
        all
    }

    /// Converts one line. Returns true if it now changes mail.
    fn add_line(
        &mut self,
        report: &Report,
        entry: &Entry,
        patterns: Option<&[HeaderPattern]>,
    ) -> bool {
        let (action, argument) = split_word(&entry.value);
        let action = action.to_uppercase();
        let (outcome, text) = match (action.as_str(), patterns) {
            ("IGNORE" | "STRIP" | "REPLACE" | "PREPEND", Some(patterns)) => {
                let convert = |one| self.add_rule(report, entry, one, &action, argument);
                let added: Vec<bool> = patterns.iter().map(convert).collect();
                return added.contains(&true);
            }
            ("IGNORE" | "STRIP" | "REPLACE", None) if names_received(&entry.key) => {
                return self.hide_client(report, entry, false);
            }
            ("IGNORE" | "STRIP" | "REPLACE" | "PREPEND", None) => (
                Outcome::NotCarried,
                "the pattern is more than a field name and a word; write a rule in \
                 outbound.headers, or use a milter",
            ),
            ("DUNNO" | "OK" | "PASS", _) => (
                Outcome::NotCarried,
                "header rules have no exceptions; check that no rule in outbound.headers matches \
                 this field",
            ),
            ("INFO" | "WARN", _) => (
                Outcome::NotCarried,
                "Postroad does not log header fields; to keep subjects in the history, set \
                 outbound.recordSubject",
            ),
            ("BCC", _) => (
                Outcome::NotCarried,
                "a copy cannot depend on a header field; set outbound.archive, or use a milter",
            ),
            _ => (
                Outcome::Restriction,
                "a header rule cannot refuse, hold or redirect mail; use a milter",
            ),
        };
        report.add(outcome, &entry.origin, text);
        false
    }

    fn add_rule(
        &mut self,
        report: &Report,
        entry: &Entry,
        pattern: &HeaderPattern,
        action: &str,
        argument: &str,
    ) -> bool {
        let (origin, name) = (&entry.origin, pattern.name.trim_end_matches('*'));
        let is_removal = matches!(action, "IGNORE" | "STRIP");
        if name.eq_ignore_ascii_case("Received") && action != "PREPEND" {
            return self.hide_client(report, entry, is_removal && pattern.contains.is_none());
        }
        let field = substitute(argument, |_| None).unwrap_or_default();
        let field = field.split_once(':').map(|(a, b)| (a.trim(), b.trim()));
        let is_usual = USUAL_FIELDS
            .iter()
            .any(|one| one.eq_ignore_ascii_case(name));
        let (mut rule, difference) = match (action, field) {
            _ if is_removal => (json!({"action": "Remove", "name": pattern.name}), None),
            ("REPLACE", Some((new, value))) if new.eq_ignore_ascii_case(name) => (
                json!({"action": "Replace", "name": new, "value": value}),
                (pattern.contains.is_none() && !is_usual)
                    .then_some("the field is also added to mail that lacks it"),
            ),
            ("PREPEND", Some((new, value))) if is_usual && pattern.contains.is_none() => (
                json!({"action": "Add", "name": new, "value": value}),
                (!name.eq_ignore_ascii_case("From"))
                    .then_some("the field is also added to mail that the pattern does not match"),
            ),
            _ => {
                let text = "a rule writes a fixed value, and only Replace can depend on the old \
                            one; for sender addresses use senderMap, and otherwise a milter";
                report.not_carried(origin, text);
                return false;
            }
        };
        if let Some(text) = &pattern.contains {
            rule["contains"] = json!(text);
        }
        self.rules.push(rule);
        if let Err(error) = validate_in_domain(json!({"outbound": {"headers": self.rules}})) {
            self.rules.pop();
            report.not_carried(origin, error.to_string());
            return false;
        }
        let inexact = "the rule matches the field by its name, and any text anywhere in its value; \
                       check outbound.headers";
        for text in difference
            .into_iter()
            .chain((!pattern.is_exact).then_some(inexact))
        {
            report.differs(origin, text);
        }
        true
    }

    fn hide_client(&mut self, report: &Report, entry: &Entry, is_unconditional: bool) -> bool {
        self.hides_client = true;
        let text = if is_unconditional {
            "it became outbound.hideClient, which keeps one Received field without the client"
        } else {
            "it became outbound.hideClient, which removes every earlier Received field and leaves \
             the client out of its own"
        };
        report.differs(&entry.origin, text);
        true
    }
}

/// Returns true if `pattern`, a name or a prefix with `*`, matches the field `name`.
fn covers(pattern: &str, name: &str) -> bool {
    let prefix = pattern.strip_suffix('*');
    prefix.map_or(pattern == name, |prefix| name.starts_with(prefix))
}

/// Returns true if a pattern that is otherwise too complex starts with the Received field.
fn names_received(pattern: &str) -> bool {
    let start = pattern.trim_start_matches(['/', '^', '(']);
    let start = start.strip_prefix(r"\s*").unwrap_or(start);
    let start = start.trim_start_matches('(').to_lowercase();
    start.starts_with("received:")
}
