//! Warnings about entries of `spec.pacing` that can match no mail of a directory.

use super::Compiler;
use crate::catalog::Catalog;
use crate::kind::PacingSpec;
use crate::parse::{Document, Resource};

impl Compiler<'_> {
    pub(super) fn warn_of_unused_pacing(&mut self, documents: &[Document]) {
        // A catalog can only be built from valid documents.
        if !self.problems.is_empty() {
            return;
        }
        for document in documents {
            if let Resource::RelayCluster(spec) = &document.resource
                && spec.pacing != PacingSpec::default()
            {
                for (field, text) in unused(&spec.pacing, &self.compiled.catalog()) {
                    let field = format!("spec.pacing.{field}");
                    let warning = document.place.problem(field, text);
                    self.compiled.warnings.push(warning);
                }
            }
        }
    }
}

/// Returns the field path and a warning for each entry that cannot match.
fn unused(spec: &PacingSpec, catalog: &Catalog) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let tenants = catalog.known_names().tenants;
    for (n, tenant) in spec.tenants.iter().enumerate() {
        // A directory without RelayDomains may be applied beside others that have them.
        if !tenants.is_empty() && !tenants.contains(&tenant.name) {
            let text = format!(
                "no RelayDomain in this directory has the namespace {}, so this entry matches none \
                 of its mail; check the name",
                tenant.name
            );
            found.push((format!("tenants[{n}].name"), text));
        }
    }
    if !catalog.outbound_uses_mx(None) {
        let text = |provider: &str, remedy: &str| {
            format!(
                "all outbound mail goes to a smart host, so none of it matches the provider \
                 {provider}; {remedy}"
            )
        };
        for (n, provider) in spec.providers.iter().enumerate() {
            let remedy = "set `limits` of the smart host instead";
            found.push((format!("providers[{n}]"), text(&provider.name, remedy)));
        }
        for (n, rule) in spec.replies.iter().enumerate() {
            if let Some(provider) = &rule.provider {
                let remedy = "leave `provider` out to match the smart host's replies";
                found.push((format!("replies[{n}].provider"), text(provider, remedy)));
            }
        }
    }
    let rules = catalog.pacing().rules();
    for (n, rule) in rules.iter().enumerate().take(spec.replies.len()) {
        if let Some(earlier) = rules[..n].iter().find(|earlier| earlier.covers(rule)) {
            let text = format!(
                "the rule {} comes first and matches every reply that this one would; move this \
                 rule before it",
                earlier.name
            );
            found.push((format!("replies[{n}]"), text));
        }
    }
    found
}
