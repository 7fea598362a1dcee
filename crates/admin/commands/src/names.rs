//! Warnings about a tenant, class, provider or destination that can match no mail.

use std::time::Duration;

use proto::v1::{KnownNames, WhyRequest};
use resource::pacing::PacingConfig;
use resource::{BUILT_IN_CLASSES, spelling_hint};
use rpc::QueueClient;
use terminal::table::sanitize_for_terminal;

/// Timeout for fetching the configured tenant, class and provider names, which are used to warn
/// about misspelled flags. The queue waits two seconds for an unresponsive node.
const NAME_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The tenant, class, destination and provider names by which a command selects mail.
#[derive(Clone, Copy, Debug, Default)]
pub struct MailSelection<'a> {
    pub tenant: Option<&'a str>,
    pub classes: &'a [String],
    /// A recipient domain.
    pub destination: Option<&'a str>,
    /// The target of a delivery pause (`postroad pause`): a provider, a next hop or a recipient
    /// domain.
    pub provider: Option<&'a str>,
}

/// Prints a warning for each tenant, class, destination or provider in `selection` that cannot
/// match any mail.
pub async fn warn_about_unknown_names(client: &QueueClient, selection: MailSelection<'_>) {
    let named = [selection.tenant, selection.destination, selection.provider];
    if named == [None; 3] && selection.classes.is_empty() {
        return;
    }
    let known = known_names(client, selection.tenant).await;
    let mut warnings = unknown_name_warnings(selection, known.as_ref());
    if let (None, Some(tenant)) = (&known, selection.tenant) {
        let tenants = fetch_tenant_names(client).await;
        warnings.extend(tenants.and_then(|tenants| tenant_warning(tenant, &tenants)));
    }
    for warning in warnings {
        eprintln!("postroad: warning: {}", sanitize_for_terminal(&warning));
    }
}

/// Prints a warning if no delivery node sends from `address`.
pub async fn warn_about_unknown_source(client: &QueueClient, address: &str) {
    let known = known_names(client, None).await;
    if known.is_some_and(|known| !known.source_addresses.iter().any(|one| one == address)) {
        eprintln!(
            "postroad: warning: this pause stops no mail, because no running delivery node has \
             {address} in egress.sources of its DeliveryPool"
        );
    }
}

/// Fetches the known names from the delivery nodes, which have the config even if it comes from
/// files. Returns `None` if no node responds, the nodes are too old, or the caller is limited to
/// one tenant.
async fn known_names(client: &QueueClient, tenant: Option<&str>) -> Option<KnownNames> {
    let request = WhyRequest {
        tenant: tenant.unwrap_or_default().to_owned(),
        names: true,
        ..WhyRequest::default()
    };
    let answer = tokio::time::timeout(NAME_LOOKUP_TIMEOUT, client.explain_delay(request)).await;
    answer.ok()?.ok()?.names
}

/// Returns the tenants that have a RelayDomain, which the queue knows even without a delivery node.
/// Returns `None` if the queue reports none.
pub async fn fetch_tenant_names(client: &QueueClient) -> Option<Vec<String>> {
    let view = tokio::time::timeout(
        NAME_LOOKUP_TIMEOUT,
        client.config_client().writers_and_nodes(),
    )
    .await;
    Some(view.ok()?.ok()?.tenants).filter(|tenants| !tenants.is_empty())
}

fn tenant_warning(name: &str, known: &[String]) -> Option<String> {
    (!contains_name(known, name)).then(|| {
        let hint = spelling_hint(name, known);
        format!("unknown tenant {name}: no RelayDomain exists in that namespace; {hint}")
    })
}

fn unknown_name_warnings(selection: MailSelection<'_>, known: Option<&KnownNames>) -> Vec<String> {
    let built_in = PacingConfig::default();
    let providers = built_in.providers().map(|one| one.name.to_string());
    let assumed = KnownNames {
        providers: providers.collect(),
        uses_mx: true,
        ..KnownNames::default()
    };
    let hosts = known.unwrap_or(&assumed);
    let mut all = Vec::new();
    all.extend(
        selection
            .provider
            .and_then(|name| provider_warning(name, hosts, &built_in)),
    );
    all.extend(
        selection
            .destination
            .and_then(|name| destination_warning(name, hosts)),
    );
    let Some(known) = known else { return all };
    all.extend(
        selection
            .tenant
            .and_then(|name| tenant_warning(name, &known.tenants)),
    );
    for class in selection.classes {
        if !contains_name(&known.classes, class) && !BUILT_IN_CLASSES.contains(&class.as_str()) {
            let hint = spelling_hint(class, &known.classes);
            all.push(format!(
                "unknown traffic class {class}: no RelayDomain or account uses it; {hint}"
            ));
        }
    }
    all
}

fn provider_warning(name: &str, known: &KnownNames, built_in: &PacingConfig) -> Option<String> {
    if contains_name(&known.first_hosts, name) {
        return None;
    }
    if contains_name(&known.providers, name) {
        return (!known.uses_mx).then(|| {
            format!(
                "pausing provider {name} does not stop outbound mail, because that mail goes \
                 through a smart host; pause a recipient domain, or pause the smart host by the \
                 name that `postroad why DOMAIN` shows"
            )
        });
    }
    if contains_name(&known.standby_hosts, name) {
        return Some(format!(
            "pausing {name} does not stop mail to that host, because it is a fallback in a list \
             of smart hosts or targets; to pause the whole list, specify its first host, as shown \
             by `postroad why DOMAIN`"
        ));
    }
    // Check only the parent domain, because a provider's MX suffix itself, like web.de, may be a
    // recipient domain.
    let parent = name.split_once('.').map(|(_, parent)| parent);
    if let Some(provider) = parent.and_then(|parent| built_in.provider_for_host(parent)) {
        return Some(format!(
            "pausing {name} stops only mail to addresses that end in @{name}; to pause the \
             provider that runs this MX host, specify {}",
            provider.name
        ));
    }
    (!name.contains(['.', ':'])).then(|| {
        format!(
            "{name} is not a known provider, so this pause stops mail only if a recipient domain \
             or a next hop has that name; {}",
            spelling_hint(name, &known.providers)
        )
    })
}

fn destination_warning(name: &str, known: &KnownNames) -> Option<String> {
    let explanation = if contains_name(&known.providers, name) {
        "is a provider; specify one of the provider's domains"
    } else if contains_name(&known.first_hosts, name) || contains_name(&known.standby_hosts, name) {
        "is a next hop (a smart host or an inbound domain's mail server); run `postroad queue summary` to list the destination domains"
    } else if !name.contains(['.', ':']) {
        "contains no dot; specify the full domain name"
    } else {
        return None;
    };
    Some(format!(
        "{name} is treated as a recipient domain, but it {explanation}"
    ))
}

fn contains_name(names: &[String], name: &str) -> bool {
    names.iter().any(|one| one == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(uses_mx: bool) -> KnownNames {
        let list = |names: &str| names.split(' ').map(String::from).collect();
        KnownNames {
            tenants: list("default shop"),
            classes: list("bulk"),
            providers: list("gmail gmx partner"),
            first_hosts: list("relay smtp.one.example"),
            standby_hosts: list("smtp.two.example"),
            uses_mx,
            ..KnownNames::default()
        }
    }

    #[track_caller]
    fn assert_warns(selection: MailSelection<'_>, known: Option<&KnownNames>, words: &str) {
        let text = unknown_name_warnings(selection, known).join("\n");
        assert_eq!(text.is_empty(), words.is_empty(), "{selection:?}: {text}");
        assert!(text.contains(words), "{selection:?}: {text}");
    }

    #[test]
    fn a_pause_is_checked_against_the_routes() {
        let (direct, relayed) = (known(true), known(false));
        for (name, known, words) in [
            ("gmail", None, ""),
            ("gmial", None, "did you mean gmail?"),
            ("2001:db8::1", None, ""),
            ("web.de", None, ""),
            ("aspmx.l.google.com", None, "specify gmail"),
            ("partner", Some(&direct), ""),
            ("nobody", Some(&direct), "known names: gmail, gmx, partner"),
            ("gmail", Some(&relayed), "goes through a smart host"),
            ("gmail.com", Some(&relayed), ""),
            ("relay", Some(&relayed), ""),
            ("smtp.two.example", Some(&relayed), "its first host"),
        ] {
            let selection = MailSelection {
                provider: Some(name),
                ..MailSelection::default()
            };
            assert_warns(selection, known, words);
        }
    }

    #[test]
    fn filters_are_checked_against_known_names() {
        let known = known(true);
        for (tenant, class, destination, words) in [
            ("shop", "bulk", "a.example", ""),
            ("shop", "feedback", "[192.0.2.1]", ""),
            ("defualt", "bulk", "a.example", "did you mean default?"),
            ("shop", "blk", "a.example", "did you mean bulk?"),
            ("shop", "bulk", "gmail", "is a provider"),
            ("shop", "bulk", "smtp.one.example", "is a next hop"),
        ] {
            let selection = MailSelection {
                tenant: Some(tenant),
                classes: &[class.to_owned()],
                destination: Some(destination),
                provider: None,
            };
            assert_warns(selection, Some(&known), words);
            if destination == "a.example" {
                assert_warns(selection, None, "");
            }
        }
    }
}
