//! Validates and encodes a RelayCluster's `spec.pacing`.

use std::collections::{HashMap, HashSet};

use super::{MailboxProviderSpec, PacingSpec, ReplyAction, ReplyRuleSpec, TenantPacingSpec};
use crate::document::{MailboxProviderBody, PacingBody, ReplyRuleBody, TenantPacingBody};
use crate::encode::FieldErrorCollector;
use crate::kind::Switch;
use crate::pacing::{ANY_NEXT_HOP, PacingConfig};
use crate::reply_rule::{StatusCodePattern, parse_phrase};
use crate::shared_limits;
use crate::target::Host;
use crate::validate::{HostError, check_bounds, parse_any_domain, parse_dns_label, parse_host};

/// Maximum providers per RelayCluster. Few receivers are large enough to need an entry.
const MAILBOX_PROVIDERS_MAX: usize = 128;
/// Maximum MX suffixes per provider: one for each of its brands and countries.
const MX_SUFFIXES_PER_PROVIDER_MAX: usize = 64;
/// Upper bound for messages per connection, as in a DeliveryPool.
const MESSAGES_PER_CONNECTION_MAX: u32 = 10_000;
/// Maximum entries in a RelayCluster's `spec.pacing.tenants`: about as many as fit in its config
/// document.
const TENANT_ENTRIES_MAX: usize = 512;
/// Maximum scheduling weight of a tenant. A competing tenant of weight 1 still gets a thousandth of
/// the throughput.
const TENANT_WEIGHT_MAX: u32 = 1000;
/// Maximum reply rules per RelayCluster. Each rejection is compared with all of them.
const REPLY_RULES_MAX: usize = 128;
/// Maximum reply codes per reply rule: about the number of failure codes in SMTP.
const REPLY_CODES_PER_RULE_MAX: usize = 16;
/// Maximum enhanced status codes, and phrases, per rule: enough for a provider's whole list.
const PATTERNS_PER_RULE_MAX: usize = 64;
/// Maximum pause in seconds that a reply rule may set: one day. Mail bounces after a few days and
/// should get several attempts first.
const PAUSE_SECONDS_MAX: u32 = 86_400;
/// Maximum entries in `spec.pacing.sendAheadExceptions`. Nodes find most such hosts by themselves.
const SEND_AHEAD_EXCEPTIONS_MAX: usize = 100;

/// Encodes the overrides in `spec` of the built-in providers and rules, recording errors in
/// `check`.
pub(crate) fn encode_pacing(
    check: &mut FieldErrorCollector,
    spec: &PacingSpec,
    built_in: &PacingConfig,
) -> PacingBody {
    let providers = spec.providers.iter().map(|one| one.name.as_str());
    check_list_length_and_names(check, "providers", MAILBOX_PROVIDERS_MAX, providers);
    let tenants = spec.tenants.iter().map(|one| one.name.as_str());
    check_list_length_and_names(check, "tenants", TENANT_ENTRIES_MAX, tenants);
    let rules = spec.replies.iter().map(|one| one.name.as_str());
    check_list_length_and_names(check, "replies", REPLY_RULES_MAX, rules);

    check.parse_each(
        "spec.pacing.sendAheadExceptions",
        SEND_AHEAD_EXCEPTIONS_MAX,
        &spec.send_ahead_exceptions,
        |text| parse_send_ahead_exception(text),
    );
    let mut body = PacingBody {
        without_built_in_replies: spec.built_in_replies == Switch::Disabled,
        ..PacingBody::default()
    };
    let mut owners = built_in_providers_by_suffix(spec, built_in);
    for (n, one) in spec.providers.iter().enumerate() {
        let field = format!("spec.pacing.providers[{n}]");
        if one.mx.is_empty() && built_in.provider(&one.name).is_none() {
            let text = format!(
                "`{}` is not a built-in provider, so mx is required: list the domain suffixes of its MX hosts, like mx: [mx.example.net] (built-in providers: {})",
                one.name,
                provider_names(built_in).join(", ")
            );
            check.add_error(format!("{field}.mx"), text);
        }
        body.providers
            .push(encode_provider(check, &field, one, &mut owners));
    }
    for (n, one) in spec.tenants.iter().enumerate() {
        let field = format!("spec.pacing.tenants[{n}]");
        body.tenants.push(encode_tenant(check, &field, one));
    }
    let mut known = provider_names(built_in);
    known.extend(spec.providers.iter().map(|one| one.name.as_str()));
    known.sort_unstable();
    known.dedup();
    for (n, one) in spec.replies.iter().enumerate() {
        let field = format!("spec.pacing.replies[{n}]");
        body.replies
            .push(encode_reply_rule(check, &field, one, &known));
    }
    body
}

fn provider_names(pacing: &PacingConfig) -> Vec<&str> {
    pacing.providers().map(|one| &*one.name).collect()
}

/// Checks a list's length, and that its entries have valid, unique names.
fn check_list_length_and_names<'a>(
    check: &mut FieldErrorCollector,
    list: &str,
    max: usize,
    all: impl ExactSizeIterator<Item = &'a str>,
) {
    if all.len() > max {
        let text = format!("too many entries: {} (maximum {max})", all.len());
        check.add_error(format!("spec.pacing.{list}"), text);
    }
    let mut seen = HashSet::new();
    for (n, name) in all.enumerate() {
        let field = format!("spec.pacing.{list}[{n}].name");
        check.ok_or_record(&field, parse_dns_label(name));
        if !seen.insert(name) {
            let text = format!("duplicate name `{name}`; rename or remove one of the entries");
            check.add_error(field, text);
        }
    }
}

/// Maps each MX suffix to its provider's name.
type ProviderBySuffix = HashMap<String, String>;

/// Maps each MX suffix of the built-in providers to its provider's name, skipping providers whose
/// `mx` is overridden in `spec`.
fn built_in_providers_by_suffix(spec: &PacingSpec, built_in: &PacingConfig) -> ProviderBySuffix {
    let mut owners = ProviderBySuffix::new();
    for known in built_in.providers() {
        let mut declared = spec.providers.iter();
        if !declared.any(|one| *one.name == *known.name && !one.mx.is_empty()) {
            let suffixes = known.mx.iter();
            owners.extend(suffixes.map(|suffix| (suffix.to_string(), known.name.to_string())));
        }
    }
    owners
}

fn encode_provider(
    check: &mut FieldErrorCollector,
    field: &str,
    spec: &MailboxProviderSpec,
    owners: &mut ProviderBySuffix,
) -> MailboxProviderBody {
    let list = format!("{field}.mx");
    let mut mx = check.parse_each(&list, MX_SUFFIXES_PER_PROVIDER_MAX, &spec.mx, |text| {
        parse_mx_suffix(text)
    });
    mx.sort_unstable();
    mx.dedup();
    for suffix in &mx {
        let owner = owners.entry(suffix.clone());
        let owner = owner.or_insert_with(|| spec.name.clone());
        if *owner != spec.name {
            let text = format!(
                "MX suffix {suffix} already belongs to provider {owner}; use `name: {owner}` to \
                 configure that provider, or give that provider an mx list that omits this suffix"
            );
            check.add_error(list.as_str(), text);
        }
    }
    if let Some(messages) = spec.messages_per_connection {
        let messages = check_bounds(messages, 1, MESSAGES_PER_CONNECTION_MAX);
        check.ok_or_record(&format!("{field}.messagesPerConnection"), messages);
    }
    MailboxProviderBody {
        name: spec.name.clone(),
        mx,
        limits: shared_limits::validate_and_encode_limits(
            check,
            &format!("{field}.limits"),
            &spec.limits,
        ),
        messages_per_connection: spec.messages_per_connection.unwrap_or_default(),
    }
}

/// A provider's MX suffix is not a domain name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid MX suffix `{input}`: expected a domain name like mx.example.net")]
struct InvalidMxSuffix {
    input: String,
}

/// Parses a hostname suffix to lowercase A-labels, ignoring a leading `*.` or `.`.
fn parse_mx_suffix(text: &str) -> Result<String, InvalidMxSuffix> {
    let bare = text.strip_prefix("*.").or_else(|| text.strip_prefix('.'));
    parse_any_domain(bare.unwrap_or(text)).map_err(|_| InvalidMxSuffix { input: text.into() })
}

/// Parses `*`, an IP address or a hostname suffix, ignoring a leading `*.` or `.`.
pub(crate) fn parse_send_ahead_exception(text: &str) -> Result<String, HostError> {
    if text == ANY_NEXT_HOP {
        return Ok(text.into());
    }
    let bare = text.strip_prefix("*.").or_else(|| text.strip_prefix('.'));
    Ok(match parse_host(bare.unwrap_or(text))? {
        Host::Name(name) => name.trim_end_matches('.').into(),
        Host::Ip(ip) => ip.to_string(),
    })
}

fn encode_tenant(
    check: &mut FieldErrorCollector,
    field: &str,
    spec: &TenantPacingSpec,
) -> TenantPacingBody {
    let weight = check_bounds(spec.weight, 1, TENANT_WEIGHT_MAX);
    check.ok_or_record(&format!("{field}.weight"), weight);
    TenantPacingBody {
        name: spec.name.clone(),
        weight: spec.weight,
        limits: shared_limits::validate_and_encode_limits(
            check,
            &format!("{field}.limits"),
            &spec.limits,
        ),
    }
}

fn encode_reply_rule(
    check: &mut FieldErrorCollector,
    field: &str,
    spec: &ReplyRuleSpec,
    known: &[&str],
) -> ReplyRuleBody {
    let under = |name: &str| format!("{field}.{name}");
    if let Some(name) = spec.provider.as_deref()
        && !known.contains(&name)
    {
        let text = format!(
            "unknown provider `{name}`; add it to spec.pacing.providers, or use one of {}",
            known.join(", ")
        );
        check.add_error(under("provider"), text);
    }
    let codes = check.parse_each(
        &under("codes"),
        REPLY_CODES_PER_RULE_MAX,
        &spec.codes,
        |text| StatusCodePattern::parse_reply_code(text),
    );
    let field_of_enhanced = under("enhanced");
    let enhanced = check.parse_each(
        &field_of_enhanced,
        PATTERNS_PER_RULE_MAX,
        &spec.enhanced,
        |text| StatusCodePattern::parse_enhanced_code(text),
    );
    let has_a_code = |one: &StatusCodePattern| codes.iter().any(|code| code.shares_class_with(one));
    if !codes.is_empty() && !enhanced.is_empty() && !enhanced.iter().any(has_a_code) {
        let text = "this rule can never match: an enhanced status code must start with the same digit as the reply code; change `codes` or `enhanced`";
        check.add_error(field_of_enhanced, text);
    }
    let phrases = check.parse_each(&under("text"), PATTERNS_PER_RULE_MAX, &spec.text, |text| {
        parse_phrase(text)
    });
    let action = spec.action;
    let matches_all = spec.codes.is_empty() && spec.enhanced.is_empty() && spec.text.is_empty();
    if matches_all && matches!(action, ReplyAction::Return | ReplyAction::Suppress) {
        let text = format!(
            "action {action:?} requires `codes`, `enhanced` or `text`; otherwise all deferred mail would bounce"
        );
        check.add_error(under("action"), text);
    }
    if let Some(seconds) = spec.pause_seconds {
        let field = under("pauseSeconds");
        if action.default_pause().is_some() {
            check.ok_or_record(&field, check_bounds(seconds, 1, PAUSE_SECONDS_MAX));
        } else {
            let text = format!(
                "action {action:?} does not pause delivery; remove this field, or use SlowDown, \
                 PauseProvider or PauseSender"
            );
            check.add_error(field, text);
        }
    }
    ReplyRuleBody {
        name: spec.name.clone(),
        provider: spec.provider.clone().unwrap_or_default(),
        codes: spec.codes.clone(),
        enhanced: spec.enhanced.clone(),
        text: phrases,
        action: action.to_wire_number(),
        pause_seconds: spec.pause_seconds.unwrap_or_default(),
    }
}
