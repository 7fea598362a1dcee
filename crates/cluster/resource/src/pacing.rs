//! Delivery pacing: mailbox provider limits, tenant shares and reply rules.
//!
//! `pacing/providers.yaml` has the built-in providers and rules. A RelayCluster's document holds
//! only overrides, which each node applies to its own built-in data.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use message::EnhancedCode;

use crate::decode::DecodeError;
use crate::document::{MailboxProviderBody, PacingBody};
use crate::encode::{FieldErrorCollector, FieldErrors};
pub use crate::kind::ReplyAction;
use crate::kind::relay_cluster::pacing::default_weight;
use crate::kind::relay_cluster::pacing::encode::{encode_pacing, parse_send_ahead_exception};
use crate::kind::{PacingSpec, RelayClusterSpec};
use crate::lenient_yaml;
use crate::release::Additions;
pub use crate::reply_rule::ReplyRule;
use crate::reply_text::{NormalizedReplyText, spellings_echoed_in_replies};
pub use crate::shared_limits::SharedLimits;
use crate::yaml_tree::YamlNode;

/// The entry of `sendAheadExceptions` that matches every next hop.
pub(crate) const ANY_NEXT_HOP: &str = "*";

static BUILT_IN_PACING: LazyLock<PacingConfig> =
    LazyLock::new(|| read_built_in(include_str!("pacing/providers.yaml")));

/// A receiver that hosts the mail of many domains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MailboxProvider {
    /// The provider's name, like `gmail`.
    pub name: Arc<str>,
    /// Suffixes of its MX hosts, lower-case A-labels.
    pub mx: Vec<Arc<str>>,
    /// Limits for the provider across all delivery nodes.
    pub limits: SharedLimits,
    /// Maximum messages per connection. `None` uses the DeliveryPool's setting.
    pub messages_per_connection: Option<u32>,
    /// Whether the RelayCluster sets at least one of this provider's `limits`, even if to 0.
    pub limits_declared: bool,
}

impl MailboxProvider {
    /// Returns true if `host` (lowercase, no trailing dot) ends in one of the provider's suffixes.
    /// Another provider may have a longer match: see [`PacingConfig::provider_for_host`].
    pub fn matches_mx_host(&self, host: &str) -> bool {
        host_and_parent_domains(host).any(|suffix| self.mx.iter().any(|own| **own == *suffix))
    }
}

/// A tenant's scheduling weight and delivery limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TenantPacing {
    /// The tenant's weight when several tenants are waiting. At least 1.
    pub weight: u32,
    /// Limits on the tenant's mail across all next hops.
    pub limits: SharedLimits,
}

impl Default for TenantPacing {
    fn default() -> TenantPacing {
        TenantPacing {
            weight: default_weight(),
            limits: SharedLimits::default(),
        }
    }
}

/// Addresses and host names of one SMTP transaction that would trigger a reply rule if the server
/// echoed them in its reply. Usually empty.
#[derive(Clone, Debug, Default)]
pub struct NamesIgnoredInReplies(Vec<String>);

/// The providers, tenants and reply rules in force. The default has the built-in ones. It is cheap
/// to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PacingConfig {
    providers: Arc<BTreeMap<Arc<str>, Arc<MailboxProvider>>>,
    by_suffix: Arc<BTreeMap<Arc<str>, Arc<MailboxProvider>>>,
    tenants: Arc<BTreeMap<Arc<str>, TenantPacing>>,
    reply_rules: Arc<[ReplyRule]>,
    send_ahead_exceptions: Arc<[String]>,
}

impl Default for PacingConfig {
    fn default() -> PacingConfig {
        PacingConfig::clone(&BUILT_IN_PACING)
    }
}

impl PacingConfig {
    /// The provider of an MX host (lower case, no final dot): the one with the longest suffix that
    /// matches.
    pub fn provider_for_host(&self, host: &str) -> Option<&Arc<MailboxProvider>> {
        host_and_parent_domains(host).find_map(|suffix| self.by_suffix.get(suffix))
    }

    /// The provider of this name.
    pub fn provider(&self, name: &str) -> Option<&Arc<MailboxProvider>> {
        self.providers.get(name)
    }

    /// All providers, by name.
    pub fn providers(&self) -> impl Iterator<Item = &Arc<MailboxProvider>> {
        self.providers.values()
    }

    /// A tenant's weight and limits: as declared, else the defaults.
    pub fn settings_for_tenant(&self, name: &str) -> TenantPacing {
        self.tenants.get(name).copied().unwrap_or_default()
    }

    /// The tenants that are declared, by name.
    pub fn tenants(&self) -> impl Iterator<Item = (&str, TenantPacing)> {
        self.tenants.iter().map(|(name, one)| (&**name, *one))
    }

    /// Returns the first rule that matches a 4xx or 5xx reply. `provider` is the next hop's
    /// provider, if known. Searches the first 4 KiB of `text`, excluding addresses, host names and
    /// URLs.
    pub fn matching_reply_rule(
        &self,
        provider: Option<&str>,
        code: u16,
        enhanced: Option<EnhancedCode>,
        text: &str,
    ) -> Option<&ReplyRule> {
        self.matching_rule_ignoring(
            &NamesIgnoredInReplies::default(),
            provider,
            code,
            enhanced,
            text,
        )
    }

    /// Selects those of a transaction's addresses and host names that contain a reply rule's
    /// phrase, so that [`PacingConfig::matching_rule_ignoring`] can ignore them.
    pub fn names_to_ignore_in_replies<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> NamesIgnoredInReplies {
        let mut forms: Vec<String> = names
            .into_iter()
            .flat_map(spellings_echoed_in_replies)
            .collect();
        // Longest first, so that a short name cannot break up one that contains it.
        forms.sort_unstable_by(|a, b| (b.len(), a).cmp(&(a.len(), b)));
        forms.dedup();
        forms.retain(|form| self.reply_rules.iter().any(|rule| rule.has_phrase_in(form)));
        NamesIgnoredInReplies(forms)
    }

    /// Returns the first rule that matches a reply, like [`PacingConfig::matching_reply_rule`], but
    /// also ignores the transaction's own `names` where they look like ordinary words, such as the
    /// local part `throttle` in `450 mailbox throttle is locked`.
    pub fn matching_rule_ignoring(
        &self,
        names: &NamesIgnoredInReplies,
        provider: Option<&str>,
        code: u16,
        enhanced: Option<EnhancedCode>,
        text: &str,
    ) -> Option<&ReplyRule> {
        if !(400..600).contains(&code) {
            return None;
        }
        let find = |names: &[String]| {
            let text = NormalizedReplyText::new(text, names);
            let mut rules = self.reply_rules.iter();
            rules.find(|one| one.matches_codes(provider, code, enhanced) && one.matches_text(&text))
        };
        let found = find(&[])?;
        if names.0.is_empty() {
            return Some(found);
        }
        // A rule that affects only one message or sender prevents later, provider-wide rules from
        // matching. If removing the echoed names (say, a sender called `spf`) stops such a rule
        // from matching, do not fall through to a later rule.
        let is_narrow_rule = !matches!(
            found.action,
            ReplyAction::SlowDown | ReplyAction::FewerConnections | ReplyAction::PauseProvider
        );
        find(&names.0).filter(|rule| !is_narrow_rule || rule.name == found.name)
    }

    /// All rules, in the order in which they are tried.
    pub fn reply_rules(&self) -> &[ReplyRule] {
        &self.reply_rules
    }

    /// Returns whether the next hop with this name (lower case) and address may get an envelope
    /// before it has answered the previous message.
    pub fn allows_sending_ahead(&self, host: &str, address: IpAddr) -> bool {
        let host = host.trim_end_matches('.');
        let matches = |entry: &String| match entry.parse::<IpAddr>() {
            Ok(ip) => ip == address.to_canonical(),
            Err(_) => {
                entry == ANY_NEXT_HOP || host_and_parent_domains(host).any(|name| name == entry)
            }
        };
        !self.send_ahead_exceptions.iter().any(matches)
    }

    /// Applies a RelayCluster's overrides to the built-in providers and rules.
    ///
    /// # Errors
    /// Fails if a rule or an exception is invalid.
    pub(crate) fn from_body(
        body: &PacingBody,
        additions: &Additions<RelayClusterSpec>,
    ) -> Result<PacingConfig, DecodeError> {
        let exceptions = additions.get().into_iter();
        Ok(PacingConfig {
            send_ahead_exceptions: exceptions
                .flat_map(|spec| &spec.pacing.send_ahead_exceptions)
                .map(|text| parse_send_ahead_exception(text))
                .collect::<Result<_, _>>()?,
            ..BUILT_IN_PACING.with_overrides(body, false)?
        })
    }

    /// Applies the overrides in `body`. It may have been written by a version with different
    /// built-in providers, so an unknown provider just matches no host, and an MX suffix that is
    /// already taken moves to the new provider.
    fn with_overrides(
        &self,
        body: &PacingBody,
        built_in: bool,
    ) -> Result<PacingConfig, DecodeError> {
        let mut providers = BTreeMap::clone(&self.providers);
        for one in &body.providers {
            let provider = apply_provider_overrides(self.provider(&one.name), one, built_in);
            providers.insert(provider.name.clone(), Arc::new(provider));
        }
        let with_own_mx = body.providers.iter().filter(|one| !one.mx.is_empty());
        let with_own_mx = with_own_mx.filter_map(|one| providers.get(one.name.as_str()));
        let mut by_suffix = BTreeMap::new();
        for provider in providers.values().chain(with_own_mx) {
            for suffix in &provider.mx {
                by_suffix.insert(suffix.clone(), provider.clone());
            }
        }
        let mut tenants: BTreeMap<Arc<str>, TenantPacing> = BTreeMap::new();
        for one in &body.tenants {
            let tenant = TenantPacing {
                weight: one.weight.max(1),
                limits: SharedLimits::default().with_overrides(one.limits),
            };
            tenants.insert(one.name.as_str().into(), tenant);
        }
        let mut rules = Vec::new();
        for one in &body.replies {
            let rule = ReplyRule::from_body(one, built_in);
            rules.push(rule.map_err(|error| DecodeError::ReplyRule {
                name: one.name.clone(),
                error,
            })?);
        }
        if !body.without_built_in_replies {
            let stays = |rule: &&ReplyRule| body.replies.iter().all(|one| *one.name != *rule.name);
            rules.extend(self.reply_rules.iter().filter(stays).cloned());
        }
        Ok(PacingConfig {
            providers: Arc::new(providers),
            by_suffix: Arc::new(by_suffix),
            tenants: Arc::new(tenants),
            reply_rules: rules.into(),
            send_ahead_exceptions: Arc::default(),
        })
    }
}

/// Returns `known` with the fields set in `body` overridden.
fn apply_provider_overrides(
    known: Option<&Arc<MailboxProvider>>,
    body: &MailboxProviderBody,
    built_in: bool,
) -> MailboxProvider {
    let limits = known.map(|known| known.limits).unwrap_or_default();
    MailboxProvider {
        name: body.name.as_str().into(),
        mx: match known {
            Some(known) if body.mx.is_empty() => known.mx.clone(),
            _ => body.mx.iter().map(|one| one.as_str().into()).collect(),
        },
        limits: limits.with_overrides(body.limits),
        messages_per_connection: match body.messages_per_connection {
            0 => known.and_then(|known| known.messages_per_connection),
            messages => Some(messages),
        },
        limits_declared: !built_in && body.limits.is_some(),
    }
}

/// Returns a host name followed by each of its parent domains.
fn host_and_parent_domains(host: &str) -> impl Iterator<Item = &str> {
    let above = host.match_indices('.').map(move |(at, _)| &host[at + 1..]);
    std::iter::once(host).chain(above)
}

/// Parses the built-in providers and reply rules, validating them like a RelayCluster's
/// `spec.pacing`. Panics if they are invalid.
fn read_built_in(text: &str) -> PacingConfig {
    const INVALID_BUILT_IN_MESSAGE: &str = "internal error: the built-in providers.yaml is not \
     valid";
    let node = YamlNode::parse(text, 0)
        .unwrap_or_else(|(line, error)| panic!("{INVALID_BUILT_IN_MESSAGE}: line {line}: {error}"));
    let spec: PacingSpec = lenient_yaml::deserialize_lenient(&node).unwrap_or_else(|wrong| {
        panic!(
            "{INVALID_BUILT_IN_MESSAGE}: {}: {}",
            wrong.field, wrong.text
        )
    });
    let empty = PacingConfig {
        providers: Arc::default(),
        by_suffix: Arc::default(),
        tenants: Arc::default(),
        reply_rules: Vec::new().into(),
        send_ahead_exceptions: Arc::default(),
    };
    let mut check = FieldErrorCollector::default();
    let body = encode_pacing(&mut check, &spec, &empty);
    assert!(
        check.errors.is_empty(),
        "{INVALID_BUILT_IN_MESSAGE}: {}",
        FieldErrors(check.errors)
    );
    empty
        .with_overrides(&body, true)
        .unwrap_or_else(|error| panic!("{INVALID_BUILT_IN_MESSAGE}: {error}"))
}
