//! Builds a domain's aliases from everything that changes a recipient in Postfix. Postroad expands
//! aliases recursively, so each holds only Postfix's first step.

use std::collections::{BTreeSet, HashMap};

use resource::{ALIAS_TARGETS_MAX, parse_alias_file};

use super::Model;
use super::address::Address;
use super::domains::Class;
use super::rewriting::ENVELOPE_RECIPIENT;
use super::router::Hop;
use crate::input::Postfix;
use crate::input::syntax::split_list;
use crate::report::{Origin, Outcome};

const SETTING: &str = "alias_maps";

/// The targets of each name in `alias_maps`.
pub(super) struct LocalAliases(HashMap<String, (Vec<String>, Origin)>);

impl LocalAliases {
    pub fn read(postfix: &Postfix<'_>, is_used: bool) -> LocalAliases {
        let (mut aliases, report) = (HashMap::new(), &postfix.report);
        let setting = Origin::from(SETTING);
        if !is_used {
            if postfix.main.written.contains(SETTING) {
                let text = "no domain is delivered locally, so Postfix does not use these aliases";
                report.add(Outcome::NoEffect, SETTING, text);
            }
            return LocalAliases(aliases);
        }
        for name in postfix.main.list(SETTING) {
            let Some(bytes) = postfix.table_source(name, &setting, Outcome::NotCarried) else {
                continue;
            };
            let file = setting.within(name.rsplit(':').next().unwrap_or_default());
            let lines = parse_alias_file(&bytes).unwrap_or_else(|error| {
                report.not_carried(&file, error.to_string());
                Vec::new()
            });
            for line in lines {
                match line {
                    Ok(line) if aliases.contains_key(&line.name) => {
                        let text = "an earlier line has the same name, so Postfix ignores this too";
                        report.add(Outcome::NoEffect, file.at_line(line.line), text);
                    }
                    Ok(line) if line.name.contains('@') => {
                        let text = "Postfix looks up only names without a domain here";
                        report.add(Outcome::NoEffect, file.at_line(line.line), text);
                    }
                    Ok(line) => {
                        aliases.insert(line.name, (line.targets, file.at_line(line.line)));
                    }
                    Err(error) => {
                        let name = error.name.map(|name| format!("alias {name}: "));
                        let text = format!("{}{}", name.unwrap_or_default(), error.problem);
                        report.not_carried(file.at_line(error.line), text);
                    }
                }
            }
        }
        LocalAliases(aliases)
    }
}

/// The aliases of one RelayDomain.
#[derive(Default)]
pub(super) struct DomainAliases {
    /// The lines of its alias file.
    pub file: String,
    pub catch_all: Vec<String>,
}

/// Returns the aliases for the RelayDomain `declared`. `has_list` is true if only listed recipients
/// exist in it.
pub(super) fn domain_aliases(model: &Model<'_>, declared: &str, has_list: bool) -> DomainAliases {
    let any = Address::sample(declared);
    let is_own = model.domains.is_own(&any.domain);
    let keys = model.rewriting.keys();
    let keys = keys.chain([&model.domains.virtual_aliases.keys]);
    let mut names: BTreeSet<&String> = keys
        .flat_map(|keys| keys.local_parts(&any.domain, is_own))
        .collect();
    if model.router.is_delivered_locally(&any.domain) {
        names.extend(model.local_aliases.0.keys());
    }
    let mut aliases = DomainAliases::default();
    match expand(model, &any) {
        Some((_, origin)) if has_list && &*origin.setting == "smtp_generic_maps" => {
            let text = format!(
                "recipients in {declared} are not rewritten, since a catch-all would make every \
                 address exist; add an alias for each"
            );
            model.report.not_carried(&origin, text);
        }
        Some((results, origin)) => aliases.catch_all = targets(model, &any, &results, &origin),
        None => {}
    }
    for name in names {
        let address = Address::new(name, &any.domain);
        let targets = match expand(model, &address) {
            Some((results, origin)) => targets(model, &address, &results, &origin),
            None if aliases.catch_all.is_empty() => continue,
            // An alias that names itself is exempt from the catch-all.
            None => vec![name.clone()],
        };
        let resolve = |target: &String| match target.strip_prefix('@') {
            Some(domain) => format!("{name}@{domain}"),
            None => target.clone(),
        };
        let is_default = aliases.catch_all.iter().map(resolve).eq(targets.clone());
        if targets.is_empty() || is_default {
            continue;
        }
        let line = format!("{name}: {}\n", targets.join(", "));
        match parse_alias_file(line.as_bytes()).as_deref() {
            Ok([Ok(parsed)]) if parsed.targets.len() == targets.len() => aliases.file += &line,
            _ => {
                let text = "the name or a target is not a plain address; correct the line";
                if let Some((_, origin)) = expand(model, &address) {
                    model.report.not_carried(origin, text);
                }
            }
        }
    }
    aliases
}

/// Returns the addresses that replace a recipient in Postfix's first step that changes it.
fn expand(model: &Model<'_>, address: &Address) -> Option<(Vec<Address>, Origin)> {
    let mut steps = model.rewriting.on_arrival(address, ENVELOPE_RECIPIENT);
    if let Some((result, origin)) = steps.pop().filter(|(last, _)| !is_same(last, address)) {
        return Some((vec![result], origin));
    }
    let is_own = model.domains.is_own(&address.domain);
    let Some((value, origin)) = model.domains.virtual_aliases.lookup(address, is_own) else {
        return on_delivery(model, address);
    };
    let mut results = Vec::new();
    for result in complete(model, &split_list(&value), address, origin) {
        // If an address maps to itself, Postfix still applies its delivery-time rewriting.
        let later = is_same(&result, address).then(|| on_delivery(model, address));
        results.extend(later.flatten().map_or(vec![result], |(later, _)| later));
    }
    Some((results, origin.clone()))
}

/// Applies the local aliases, or the generic map if the mail leaves by SMTP.
fn on_delivery(model: &Model<'_>, address: &Address) -> Option<(Vec<Address>, Origin)> {
    if model.router.is_delivered_locally(&address.domain) {
        let (targets, origin) = model.local_aliases.0.get(&address.local.to_lowercase())?;
        let targets: Vec<&str> = targets.iter().map(String::as_str).collect();
        return Some((complete(model, &targets, address, origin), origin.clone()));
    }
    let (result, origin) = model.rewriting.on_departure(address)?;
    let before = model.router.route(&address.domain, None).hop;
    let is_smtp = match &before {
        Hop::Servers(servers) => servers.iter().all(|server| !server.is_lmtp),
        other => *other == Hop::Mx,
    };
    if !is_smtp || is_same(&result, address) {
        return None;
    }
    let after = model.router.route(&result.domain, None).hop;
    if before != after || (before == Hop::Mx && result.domain != address.domain) {
        let text = "Postfix chooses the next hop by the recipient before this line, and Postroad \
                    by the recipient after it; check the route of the new domain";
        model.report.differs(&origin, text);
    }
    Some((vec![result], origin))
}

fn complete(model: &Model<'_>, all: &[&str], replaced: &Address, origin: &Origin) -> Vec<Address> {
    let complete = |text: &&str| model.domains.complete(text, replaced);
    let results: Vec<Address> = all
        .iter()
        .filter_map(complete)
        .take(ALIAS_TARGETS_MAX)
        .collect();
    if results.len() < all.len() {
        let text = format!(
            "some targets are left out; an alias takes up to {ALIAS_TARGETS_MAX} plain addresses"
        );
        model.report.not_carried(origin, text);
    }
    results
}

/// Converts results to targets, and reports those that Postroad cannot deliver as Postfix does.
fn targets(
    model: &Model<'_>,
    alias: &Address,
    results: &[Address],
    origin: &Origin,
) -> Vec<String> {
    let report = model.report;
    let convert = |result: &Address| {
        let next = expand(model, result).filter(|_| !is_same(result, alias));
        let class = model.domains.class_of(&result.domain);
        let is_hosted = class.is_some_and(|class| class != Class::Relay);
        let target = result.as_target();
        match (&next, &target) {
            (_, None) => {
                let text = "a result can keep only the whole local part; write one line per \
                            address, and import again";
                report.not_carried(origin, text);
            }
            (None, Some(target))
                if is_hosted
                    && !target.starts_with('@')
                    && model.router.route(&result.domain, None).hop == Hop::Mailbox =>
            {
                let text = format!(
                    "{result} is a local mailbox or does not exist; add an alias from it to an \
                     address elsewhere, and import again"
                );
                report.not_carried(origin, text);
                return None;
            }
            (Some((again, later)), _)
                if is_earlier(later, origin) && !again.iter().all(|one| is_same(one, result)) =>
            {
                let text = "Postroad applies its aliases to this result again, unlike Postfix; \
                            check the outcome with `postroad check --from A --to B`";
                report.differs(origin, text);
            }
            _ => {}
        }
        target
    };
    results.iter().filter_map(convert).collect()
}

/// Returns true if Postfix is past the step `next` once it has taken the step `taken`.
fn is_earlier(next: &Origin, taken: &Origin) -> bool {
    let is_arrival = |origin: &Origin| {
        !["virtual_alias_maps", SETTING, "smtp_generic_maps"].contains(&&*origin.setting)
    };
    match &*taken.setting {
        "smtp_generic_maps" => true,
        // The targets of a local alias enter Postfix anew.
        SETTING => false,
        _ => is_arrival(next),
    }
}

fn is_same(one: &Address, other: &Address) -> bool {
    one.domain == other.domain && one.local.eq_ignore_ascii_case(&other.local)
}
