//! The pace of delivery: mailbox providers with their limits, the shares of tenants, and what replies ask for.
//!
//! `pacing/providers.yaml` has the built-in providers and rules. A RelayCluster's document holds only what it changes of them, so a
//! node applies it to those of its own program.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use mail::EnhancedCode;

use crate::document::{PacingBody, ProviderBody};
use crate::encode::Validator;
use crate::kind::PacingSpec;
pub use crate::kind::ReplyAction;
use crate::kind::relay_cluster::pacing::default_weight;
use crate::kind::relay_cluster::pacing::encode::pacing_body;
use crate::lenient;
use crate::node::Node;
pub use crate::reply_rule::ReplyRule;
use crate::reply_text::{ReplyText, forms_of};
pub use crate::shared_limits::SharedLimits;

static BUILT_IN: LazyLock<Pacing> = LazyLock::new(|| {
    read_built_in(include_str!("pacing/providers.yaml"))
        .unwrap_or_else(|fault| panic!("the built-in providers.yaml is not valid: {fault}"))
});

/// A receiver that hosts the mail of many domains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MailboxProvider {
    /// Its name, like `gmail`.
    pub name: Arc<str>,
    /// Suffixes of its MX hosts, lower-case A-labels.
    pub mx: Vec<Arc<str>>,
    /// What it gets from all delivery nodes together.
    pub limits: SharedLimits,
    /// Messages before a connection is closed; `None`: as the pool says.
    pub messages_per_connection: Option<u32>,
    /// The RelayCluster wrote at least one of `limits`, if only as 0.
    pub limits_declared: bool,
}

impl MailboxProvider {
    /// `host` (lower case, no final dot) ends in one of its suffixes. Another provider may have a longer one: [`Pacing::provider_of`].
    pub fn has_host(&self, host: &str) -> bool {
        suffixes_of(host).any(|suffix| self.mx.iter().any(|own| **own == *suffix))
    }
}

/// A tenant's share of delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TenantPacing {
    /// Its share while several tenants wait; at least 1.
    pub weight: u32,
    /// Limits of its mail to all next hops together.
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

/// Names of one transaction that would match a rule if a reply repeated them. Usually none.
#[derive(Clone, Debug, Default)]
pub struct EchoedNames(Vec<String>);

/// The providers, tenants and reply rules in force. The default has the built-in ones. It is cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pacing {
    providers: Arc<BTreeMap<Arc<str>, Arc<MailboxProvider>>>,
    by_suffix: Arc<BTreeMap<Arc<str>, Arc<MailboxProvider>>>,
    tenants: Arc<BTreeMap<Arc<str>, TenantPacing>>,
    rules: Arc<[ReplyRule]>,
}

impl Default for Pacing {
    fn default() -> Pacing {
        Pacing::clone(&BUILT_IN)
    }
}

impl Pacing {
    /// The provider of an MX host (lower case, no final dot): the one with the longest suffix that matches.
    pub fn provider_of(&self, host: &str) -> Option<&Arc<MailboxProvider>> {
        suffixes_of(host).find_map(|suffix| self.by_suffix.get(suffix))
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
    pub fn tenant(&self, name: &str) -> TenantPacing {
        self.tenants.get(name).copied().unwrap_or_default()
    }

    /// The tenants that are declared, by name.
    pub fn tenants(&self) -> impl Iterator<Item = (&str, TenantPacing)> {
        self.tenants.iter().map(|(name, one)| (&**name, *one))
    }

    /// The first rule that a reply matches; only 4xx and 5xx match any. `provider`: the name of the next hop's, if it has a known one.
    /// The first 4 KiB of `text` are searched, without addresses, host names and URLs.
    pub fn rule(
        &self,
        provider: Option<&str>,
        code: u16,
        enhanced: Option<EnhancedCode>,
        text: &str,
    ) -> Option<&ReplyRule> {
        self.rule_ignoring(&EchoedNames::default(), provider, code, enhanced, text)
    }

    /// Prepares a transaction's addresses and host names for [`Pacing::rule_ignoring`].
    pub fn echoed_names<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> EchoedNames {
        let mut forms: Vec<String> = names.into_iter().flat_map(forms_of).collect();
        // Longest first, so that a short name cannot break up one that contains it.
        forms.sort_unstable_by(|a, b| (b.len(), a).cmp(&(a.len(), b)));
        forms.dedup();
        forms.retain(|form| self.rules.iter().any(|rule| rule.has_phrase_in(form)));
        EchoedNames(forms)
    }

    /// Like [`Pacing::rule`], but also ignores `names` where nothing marks them as names, as in
    /// `450 mailbox throttle is locked`.
    pub fn rule_ignoring(
        &self,
        names: &EchoedNames,
        provider: Option<&str>,
        code: u16,
        enhanced: Option<EnhancedCode>,
        text: &str,
    ) -> Option<&ReplyRule> {
        if !(400..600).contains(&code) {
            return None;
        }
        let find = |names: &[String]| {
            let text = ReplyText::new(text, names);
            let mut rules = self.rules.iter();
            rules.find(|one| one.matches_codes(provider, code, enhanced) && one.matches_text(&text))
        };
        let found = find(&[])?;
        if names.0.is_empty() {
            return Some(found);
        }
        // A rule about one message or sender shields the provider from broader rules after it. A
        // sender named `spf` must not lift that by having the word removed from a real reply.
        let is_shield = !matches!(
            found.action,
            ReplyAction::SlowDown | ReplyAction::FewerConnections | ReplyAction::PauseProvider
        );
        find(&names.0).filter(|rule| !is_shield || rule.name == found.name)
    }

    /// All rules, in the order in which they are tried.
    pub fn rules(&self) -> &[ReplyRule] {
        &self.rules
    }

    /// The built-in providers and rules with a RelayCluster's changes.
    ///
    /// # Errors
    /// A rule cannot be used, and why.
    pub(crate) fn from_body(body: &PacingBody) -> Result<Pacing, String> {
        BUILT_IN.with_overrides(body, false)
    }

    /// These providers and rules with those of `body`. The program that wrote it may have other built-in providers, so neither a name
    /// that is unknown here nor a suffix that is taken here is an error: the first matches no host, and the second changes its owner.
    fn with_overrides(&self, body: &PacingBody, built_in: bool) -> Result<Pacing, String> {
        let mut providers = BTreeMap::clone(&self.providers);
        for one in &body.providers {
            let provider = merge_provider(self.provider(&one.name), one, built_in);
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
            rules.push(rule.map_err(|fault| format!("reply rule {}: {fault}", one.name))?);
        }
        if !body.without_built_in_replies {
            let stays = |rule: &&ReplyRule| body.replies.iter().all(|one| *one.name != *rule.name);
            rules.extend(self.rules.iter().filter(stays).cloned());
        }
        Ok(Pacing {
            providers: Arc::new(providers),
            by_suffix: Arc::new(by_suffix),
            tenants: Arc::new(tenants),
            rules: rules.into(),
        })
    }
}

/// A provider with the fields that `body` has, and otherwise those of `known`.
fn merge_provider(
    known: Option<&Arc<MailboxProvider>>,
    body: &ProviderBody,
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

/// A host name, and then each domain above it.
fn suffixes_of(host: &str) -> impl Iterator<Item = &str> {
    let above = host.match_indices('.').map(move |(at, _)| &host[at + 1..]);
    std::iter::once(host).chain(above)
}

/// The built-in data is read and checked like a RelayCluster's `spec.pacing`.
fn read_built_in(text: &str) -> Result<Pacing, String> {
    let node = Node::parse(text, 0).map_err(|(line, error)| format!("line {line}: {error}"))?;
    let spec: PacingSpec =
        lenient::read(&node).map_err(|wrong| format!("{}: {}", wrong.field, wrong.text))?;
    let empty = Pacing {
        providers: Arc::default(),
        by_suffix: Arc::default(),
        tenants: Arc::default(),
        rules: Vec::new().into(),
    };
    let mut check = Validator::default();
    let body = pacing_body(&mut check, &spec, &empty);
    let faults: Vec<String> = check.faults.iter().map(ToString::to_string).collect();
    match faults.is_empty() {
        true => empty.with_overrides(&body, true),
        false => Err(faults.join("; ")),
    }
}
