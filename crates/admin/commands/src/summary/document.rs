//! Summarizes a config document as text and JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin_client::senders::describe_thresholds;
use bytes::Bytes;
use prost::Message;
use resource::document::{
    CaBundleBody, ClusterBody, DomainBody, FORMAT_UPGRADE_DOCUMENT_KEY, MANUAL_PAUSES_DOCUMENT_KEY,
    PacingBody, RESERVED_RECIPIENTS_PREFIX, SharedLimitsBody, TokenIssuerBody,
};
use resource::{
    Account, ClusterSettings, DocumentKey, DocumentKind, DomainSettings, EventSettings,
    InboundDomainSettings, OutboundDomainSettings, RecipientValidation, ReplyAction,
    ResourceSettings, SuppressionSettings, Verification, additions_in_document, domain_of_key,
    strip_wildcard_prefix,
};
use serde_json::{Value, json};

use super::next_hop::{describe_smart_host_and_domains, describe_target};
use super::rewriting::RewritingSummary;
use super::{account, cluster, describe_additions, merge, pools, sinks, to_strings};

/// The summary of a document that holds a secret.
pub const ENCRYPTED_SUMMARY: &str = "encrypted; only delivery nodes can read it";

/// The (tenant, domain) pairs that have signing keys in the queue. A RelayDomain's signing settings
/// do not guarantee that a key exists.
pub struct SignedDomains(BTreeSet<(String, String)>);

impl SignedDomains {
    /// Builds the set from the keys of all config documents and the bodies of those that the caller
    /// may read.
    pub fn from_documents<'a>(
        documents: impl Iterator<Item = &'a str>,
        bodies: &BTreeMap<String, Bytes>,
    ) -> SignedDomains {
        let all: Vec<DocumentKey> = documents.filter_map(|key| key.parse().ok()).collect();
        let named = all.iter().filter_map(|key| domain_of_key(key, &all));
        let domain = |key: &DocumentKey| {
            let body = DomainBody::decode(&**bodies.get(&key.to_string())?).ok()?;
            Some((body.tenant, body.domain))
        };
        SignedDomains(named.filter_map(domain).collect())
    }

    /// Returns whether the domain has a signing key. A wildcard without its own keys uses those of
    /// its parent domain.
    fn has_signing_key(&self, tenant: &str, domain: &str) -> bool {
        let has = |domain: &str| self.0.contains(&(tenant.into(), domain.into()));
        has(domain) || has(strip_wildcard_prefix(domain))
    }
}

/// A document as one line of text, and as JSON.
type Summary = (String, Value);

/// Describes a document body as a JSON object, with a text summary in `says` and the fields in
/// `body`.
pub fn summarize_document(key: &str, body: &[u8], signed: &SignedDomains) -> Value {
    let summary = match key.parse() {
        Ok(key) => summarize_resource(&key, body, signed),
        Err(_) => describe_queue_internal(key).map(|says| (says.into(), Value::Null)),
    };
    let (says, body) = summary.unwrap_or_else(|| {
        let size = body.len();
        (
            format!("{size} bytes that this version of postroad cannot decode"),
            Value::Null,
        )
    });
    json!({ "says": says, "body": body })
}

fn summarize_resource(key: &DocumentKey, body: &[u8], signed: &SignedDomains) -> Option<Summary> {
    match key.kind {
        DocumentKind::CaBundle => Some(summarize_ca_bundle(CaBundleBody::decode(body).ok()?)),
        DocumentKind::EdgePool | DocumentKind::DeliveryPool => {
            let default = "default settings for nodes that were started without --pool";
            let says = describe_restricted_pool(&key.name, body).unwrap_or_else(|| default.into());
            Some((says, serde_json::from_slice(body).ok()?))
        }
        DocumentKind::TokenIssuer => {
            let issuer = TokenIssuerBody::decode(body).ok()?.issuer;
            let says = format!("accepts service account tokens issued by {issuer}");
            Some((says, json!({ "issuer": issuer })))
        }
        DocumentKind::DkimKey | DocumentKind::Credential | DocumentKind::SinkSecret => {
            Some((ENCRYPTED_SUMMARY.into(), Value::Null))
        }
        kind => {
            let (mut says, mut fields) = match ResourceSettings::decode(key, body)? {
                ResourceSettings::Cluster(it) => {
                    summarize_cluster(&it, ClusterBody::decode(body).ok()?.pacing)
                }
                ResourceSettings::Domain(it) => {
                    // A removed domain's keys go by the placeholder name in its body.
                    let body = DomainBody::decode(body).ok()?;
                    let has_key = signed.has_signing_key(&body.tenant, &body.domain);
                    summarize_domain(&it, RewritingSummary::from_body(&body), has_key)
                }
                ResourceSettings::Account(it) => summarize_account(&it),
                ResourceSettings::Webhook(it) => (sinks::describe_sink(&it), sinks::to_json(&it)),
            };
            if let Some(additions) = additions_in_document(kind, body) {
                says += &format!("; {}", describe_additions(&additions).join(", "));
                fields["additions"] = additions;
            }
            Some((says, fields))
        }
    }
}

/// Describes a document that the queue writes itself.
fn describe_queue_internal(key: &str) -> Option<&'static str> {
    Some(match key {
        MANUAL_PAUSES_DOCUMENT_KEY => "the manual pauses; see `postroad pause`",
        FORMAT_UPGRADE_DOCUMENT_KEY => "the setting for upgrades of the queue's stored format",
        _ => match key
            .strip_prefix(RESERVED_RECIPIENTS_PREFIX)?
            .split_once('/')
        {
            Some(("warm-up", _)) => "the queue's warm-up counters; see `postroad warm-up`",
            _ => "the queue's count of recipients for a smart host's daily limit",
        },
    })
}

/// Describes a DeliveryPool that has `serves`.
fn describe_restricted_pool(name: &str, body: &[u8]) -> Option<String> {
    let pool = resource::PoolAssignment::new(name, &serde_json::from_slice(body).ok()?);
    pool.is_restricted
        .then(|| format!("sends {pool}, on nodes with --delivery-pool {name}"))
}

fn summarize_ca_bundle(body: CaBundleBody) -> Summary {
    let certificates = body
        .certificates
        .iter()
        .filter_map(|der| keys::Certificate::from_der(der));
    let subjects: Vec<String> = certificates.map(|one| one.subject).collect();
    (
        format!("trusts {}", subjects.join(", ")),
        json!({ "subjects": subjects }),
    )
}

fn summarize_domain(
    domain: &DomainSettings,
    rewriting: Option<RewritingSummary>,
    has_key: bool,
) -> Summary {
    let is_retired = domain.retired_since_ms.is_some();
    let (to, inbound) = domain.inbound.as_ref().map(summarize_inbound).unzip();
    let (from, outbound) = (domain.outbound.as_ref())
        .map(|outbound| summarize_outbound(outbound, has_key))
        .unzip();
    let mut says = vec![domain.domain.to_string()];
    if is_retired {
        says.push(
            "removed from the configuration; accepts no new mail and applies only to mail that is \
             already queued"
                .into(),
        );
    }
    says.extend(to.into_iter().chain(from));
    says.extend(rewriting.as_ref().map(RewritingSummary::describe));
    let fields = json!({
        "domain": &*domain.domain, "tenant": &*domain.tenant, "inbound": inbound,
        "outbound": outbound, "rewriting": rewriting, "retired": is_retired,
    });
    (says.join("; "), fields)
}

fn summarize_inbound(inbound: &InboundDomainSettings) -> Summary {
    let targets: Vec<String> = inbound.targets.iter().map(describe_target).collect();
    let route = match &targets[..] {
        [] => "MX hosts".to_owned(),
        targets => targets.join(", "),
    };
    let (known, recipients) = match &inbound.recipients {
        RecipientValidation::Any => (String::new(), json!({ "mode": "Any" })),
        RecipientValidation::List(list) => (
            format!(", {} recipients listed", list.len()),
            json!({ "mode": "List", "listed": list.len() }),
        ),
        RecipientValidation::CallForward => (
            ", recipients verified with the domain's mail server".into(),
            json!({ "mode": "CallForward" }),
        ),
    };
    let verified = match inbound.verification {
        Verification::Off => ", sender verification off",
        Verification::Report => "",
        Verification::Enforce => ", DMARC enforced",
    };
    let fields = json!({
        "class": &*inbound.class, "targets": targets, "recipients": recipients,
        "verification": inbound.verification,
    });
    (format!("inbound: {route}{known}{verified}"), fields)
}

fn summarize_outbound(outbound: &OutboundDomainSettings, has_key: bool) -> Summary {
    let networks = to_strings(&outbound.networks);
    let clients = match &networks[..] {
        [] => "authenticated accounts only (no allowed networks)".to_owned(),
        networks => networks.join(" "),
    };
    let signing = match (outbound.signs, has_key, outbound.dkim.defer_without_key) {
        (false, ..) => "unsigned",
        (true, true, false) => "signed",
        (true, true, true) => "signed (mail is deferred if it cannot be signed)",
        (true, false, false) => "unsigned (no DKIM key)",
        (true, false, true) => "deferred until a DKIM key is available",
    };
    let mut says = format!("outbound: {clients}, {signing}, class {}", outbound.class);
    let smart_hosts = outbound.smart_hosts.iter();
    let smart_hosts: Vec<String> = smart_hosts.map(describe_smart_host_and_domains).collect();
    if !smart_hosts.is_empty() {
        says += &format!(", via {}", smart_hosts.join(" or "));
    }
    if let Some(domain) = &outbound.return_path {
        says += &format!("; return path domain {domain}");
    }
    if outbound.record_subject {
        says += "; subjects are recorded";
    }
    let unsubscribe = outbound.unsubscribe.as_ref();
    if let Some(links) = unsubscribe {
        says += &format!("; unsubscribe links for {}", links.classes.join(" "));
    }
    let limits =
        account::hourly_limits_json(outbound.messages_per_hour, outbound.recipients_per_hour);
    let fields = json!({
        "class": &*outbound.class, "networks": networks, "sign": outbound.signs,
        "defer_unsigned": outbound.dkim.defer_without_key, "has_key": has_key,
        "smart_hosts": smart_hosts, "limits": limits,
        "return_path_domain": outbound.return_path.as_deref(),
        "sign_headers": to_strings(&*outbound.dkim.sign_headers),
        "record_subject": outbound.record_subject,
        "unsubscribe": unsubscribe.map(|it| json!({ "url": it.url, "classes": it.classes })),
    });
    (says, fields)
}

fn summarize_account(it: &Account) -> Summary {
    let own = json!({
        "class": if it.has_own_class { &*it.class } else { "" },
        "limits": account::hourly_limits_json(it.messages_per_hour, it.recipients_per_hour),
    });
    (
        account::describe_account_briefly(it),
        merge(account::account_json(it), own),
    )
}

/// Returns the limits as JSON. `null` means unset, and 0 means no limit.
fn shared_limits_json(body: Option<SharedLimitsBody>) -> Value {
    let body = body.unwrap_or_default();
    json!({ "connections": body.connections, "messages_per_second": body.messages_per_second,
            "messages_per_hour": body.messages_per_hour })
}

/// Describes the cluster's overrides of the built-in delivery rate limits and reply rules, as text
/// and as JSON.
fn describe_pacing(body: &PacingBody) -> Summary {
    let nonzero = |number: u32| (number > 0).then_some(number);
    let providers = body.providers.iter().map(|one| {
        json!({ "name": one.name, "mx": one.mx, "limits": shared_limits_json(one.limits),
                "messages_per_connection": nonzero(one.messages_per_connection) })
    });
    let tenants = body.tenants.iter().map(|one| {
        let limits = shared_limits_json(one.limits);
        json!({ "name": one.name, "weight": one.weight, "limits": limits })
    });
    let replies = body.replies.iter().map(|one| {
        let provider = (!one.provider.is_empty()).then_some(&one.provider);
        json!({ "name": one.name, "provider": provider, "codes": one.codes,
                "enhanced": one.enhanced, "text": one.text,
                "action": ReplyAction::from_wire_number(one.action),
                "pause_seconds": nonzero(one.pause_seconds) })
    });
    let mut summary = format!(
        "pacing: {} provider(s), {} tenant(s), {} reply rule(s)",
        body.providers.len(),
        body.tenants.len(),
        body.replies.len()
    );
    if body.without_built_in_replies {
        summary += ", no built-in reply rules";
    }
    let all = json!({ "providers": providers.collect::<Vec<_>>(), "tenants": tenants.collect::<Vec<_>>(),
                      "replies": replies.collect::<Vec<_>>(), "built_in_replies": !body.without_built_in_replies });
    (summary, all)
}

/// Describes a RelayCluster. Unlike `check`, it shows the pacing `overrides` alone, because each node
/// applies them to its own built-in data.
fn summarize_cluster(it: &ClusterSettings, overrides: Option<PacingBody>) -> Summary {
    let hours = |time: Duration| time.as_secs() / 3600;
    let (first, max) = (
        it.retry.initial_delay.as_secs(),
        it.retry.max_delay.as_secs(),
    );
    let give_up = hours(it.retry.give_up_after);
    let notice = it.retry.delay_notice_after.map_or(0, hours);
    let mut says = vec![match &it.hostname {
        None => "no hostname configured".to_owned(),
        Some(name) => format!("hostname {name}"),
    }];
    says.extend(cluster::describe_restrictions(&it.recipient_restrictions));
    let notices = match notice {
        0 => "no delay notifications".to_owned(),
        hours => format!("delay notification after {hours} h"),
    };
    says.push(format!(
        "retry interval {first} s to {max} s, mail expires after {give_up} h, {notices}"
    ));
    says.push(match &it.resolvers[..] {
        [] => "system DNS servers".to_owned(),
        resolvers => format!("DNS servers {}", to_strings(resolvers).join(", ")),
    });
    says.push(format!("addresses in logs: {:?}", it.log_addresses));
    let (paced, pacing) = overrides.as_ref().map(describe_pacing).unzip();
    says.extend(paced);
    says.extend(it.reputation.as_ref().map(describe_thresholds));
    let block_list_checks = it.block_list_checks.as_ref().map(|checks| {
        json!({
            "address_lists": pools::list_names(&checks.address_lists),
            "domain_lists": pools::list_names(&checks.domain_lists),
            "addresses": checks.addresses,
        })
    });
    let events = Some(it.events).filter(|events| *events != EventSettings::default());
    let suppression = Some(it.suppression).filter(|rule| *rule != SuppressionSettings::default());
    let delivery_pools = it
        .pool_assignments
        .pools()
        .iter()
        .map(pools::assignment_json);
    let own = json!({
        "hostname": it.hostname.as_deref().unwrap_or_default(),
        "next_hop_networks": it.next_hop_networks.as_ref().map(to_strings),
        "sink_networks": to_strings(&it.sink_networks),
        "max_token_lifetime_seconds": it.token_lifetime_max.map(|time| time.as_secs()),
        "delivery_pools": Vec::from_iter(delivery_pools),
        "block_list_checks": block_list_checks,
        "events": events.map(cluster::events_json),
        "suppression": suppression.map(cluster::suppression_json),
        "pacing": pacing,
        "retry": {
            "first_seconds": first, "max_seconds": max,
            "give_up_after_hours": give_up, "delay_notice_after_hours": notice,
        },
    });
    (says.join("; "), merge(cluster::cluster_json(it), own))
}

#[cfg(test)]
mod tests {
    use resource::compile_dir;

    use super::*;

    const DIR: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec:
  domain: shop.example
  inbound: {targets: [{host: a.test, tls: Encrypted}, {host: '::1', port: 2525, tls: Required}], recipients: {mode: CallForward}}
  outbound: {networks: [10.0.0.0/8], dkim: {mode: Imported, keys: [{selector: s1, secretName: k}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: below}
spec: {domain: '*.shop.example', outbound: {networks: [10.0.0.0/8]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: hr}
spec: {domain: hr.example, inbound: {recipients: {mode: List, list: [ann, bob]}, verification: Enforce}, outbound: {}}
---
apiVersion: postroad.dev/v1alpha1
kind: SubmissionAccount
metadata: {name: web}
spec: {senders: [ann@shop.example], state: Suspended, verifiers: [VERIFIER]}
---
apiVersion: postroad.dev/v1alpha1
kind: EventSink
metadata: {name: crm}
spec: {url: 'https://crm.example/', secretName: crm, events: [bounced]}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: postroad}
spec:
  hostname: mail.shop.example
  logAddresses: Domain
  delivery: {redirectTo: qa@shop.example}
  access: {networks: [10.0.0.0/8], domainOwnership: Trust}
  pacing:
    providers: [{name: gmail, limits: {connections: 0}}]
    replies: [{name: busy, codes: [421], action: PauseSender}]
    builtInReplies: Disabled
";

    #[test]
    fn only_unknown_kinds_are_reported_as_undecodable() {
        for (key, words) in [
            (MANUAL_PAUSES_DOCUMENT_KEY, "manual pauses"),
            (FORMAT_UPGRADE_DOCUMENT_KEY, "stored format"),
            ("ReservedRecipients/warm-up/a", "warm-up counters"),
            ("ReservedRecipients/smart-host/a", "daily limit"),
            ("TokenIssuer/mail/relay", "tokens issued by"),
            ("SinkSecret/mail/crm", "encrypted"),
            ("Future/mail/a", "cannot decode"),
        ] {
            let summary = summarize_document(key, b"", &SignedDomains(BTreeSet::new()));
            assert!(summary["says"].to_string().contains(words), "{summary}");
        }
    }

    #[test]
    fn the_stand_ins_for_older_nodes_are_never_shown() {
        let text = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: postroad}
spec: {delivery: {catch: {host: inbox.test}}, pacing: {sendAheadExceptions: [mx.test]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec:
  domain: shop.example
  inbound: {targets: [{host: a.test, protocol: LMTP, port: 24, tls: Encrypted}]}
  outbound: {smartHosts: [{host: b.test, recipientDomains: [c.test]}], dkim: {mode: Off}}
";
        let documents = compile_dir(vec![("a.yaml".into(), text.into())])
            .unwrap()
            .documents;
        let [cluster, domain] = [0, 1].map(|n| {
            let (key, none) = (documents[n].key.to_string(), SignedDomains(BTreeSet::new()));
            summarize_document(&key, &documents[n].body, &none)["body"].take()
        });
        assert_eq!(
            domain["inbound"]["targets"],
            json!(["a.test:24 (tls Encrypted)"])
        );
        let outbound = &domain["outbound"];
        assert_eq!(outbound["smart_hosts"], json!(["b.test:587 for c.test"]));
        assert_eq!(
            json!([outbound["sign"], outbound["defer_unsigned"]]),
            json!([false, false])
        );
        assert_eq!(cluster["only_to"], json!([]));
        assert_eq!(
            cluster["additions"],
            json!({"pacing": {"sendAheadExceptions": ["mx.test"]}})
        );
    }

    #[test]
    fn document_summaries_are_accurate() {
        let verifier = sasl::ScramVerifier::from_password("p", [1; sasl::SALT_BYTES]).to_string();
        let text = DIR.replace("VERIFIER", &verifier);
        let compiled = compile_dir(vec![("a.yaml".into(), text)]).unwrap();
        let documents = compiled.documents.iter();
        let bodies: BTreeMap<String, Bytes> = documents
            .map(|one| (one.key.to_string(), one.body.clone()))
            .collect();
        let summary = |keys: &[&str]| {
            let all = bodies
                .keys()
                .map(String::as_str)
                .chain(keys.iter().copied());
            let signed = SignedDomains::from_documents(all, &bodies);
            let summary = bodies
                .iter()
                .map(|(key, body)| summarize_document(key, body, &signed)["says"].to_string());
            summary.collect::<Vec<_>>().join("\n")
        };
        let with_key = summary(&["DkimKey/default/shop-s1"]);
        for expected in [
            "shop.example; inbound: a.test:25 (tls Encrypted), [::1]:2525 (tls Required), \
             recipients verified with the domain's mail server; \
             outbound: 10.0.0.0/8, signed, class",
            "*.shop.example; outbound: 10.0.0.0/8, signed, class",
            "hr.example; inbound: MX hosts, 2 recipients listed, DMARC enforced; outbound: authenticated accounts only (no allowed networks), unsigned (no DKIM key), class",
            "hostname mail.shop.example; all mail is redirected to qa@shop.example",
            "web@default may send as ann@shop.example, suspended",
            "addresses in logs: Domain; pacing: 1 provider(s), 0 tenant(s), 1 reply rule(s), no built-in reply rules",
            "webhook crm posts bounced events for tenant default to https://crm.example/",
        ] {
            assert!(
                with_key.contains(expected),
                "{with_key}\n  without\n{expected}"
            );
        }
        assert_eq!(summary(&[]).matches("unsigned (no DKIM key)").count(), 3);
        let key = "RelayCluster/default/postroad";
        let cluster = summarize_document(key, &bodies[key], &SignedDomains(BTreeSet::new()));
        assert_eq!(cluster["body"]["redirect_to"], "qa@shop.example");
        let pacing = &cluster["body"]["pacing"];
        assert_eq!(
            pacing["providers"][0]["limits"],
            json!({ "connections": 0, "messages_per_second": null, "messages_per_hour": null })
        );
        assert_eq!(pacing["replies"][0]["action"], "PauseSender");
    }
}
