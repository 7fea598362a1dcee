//! Summarizes a config document as text and JSON.

use std::collections::{BTreeMap, BTreeSet};

use admin_client::senders::describe_thresholds;
use bytes::Bytes;
use prost::Message;
use resource::document::{
    AccountBody, CaBundleBody, ClusterBody, DomainBody, FORMAT_UPGRADE_DOCUMENT_KEY,
    HourlyLimitsBody, MANUAL_PAUSES_DOCUMENT_KEY, MailServerBody, OutboundBody, PacingBody,
    RESERVED_RECIPIENTS_PREFIX, RecipientCheckBody, SharedLimitsBody, SmartHostBody,
    TokenIssuerBody,
};
use resource::{
    DocumentKey, ReplyAction, ResourceSettings, Verification, domain_of_key, strip_wildcard_prefix,
};
use serde_json::{Value, json};

use crate::account;
use crate::check::rewriting::RewritingSummary;
use crate::check::{pools, restrictions, sinks};
use crate::reputation::thresholds_json;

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
        let summarize_domain = |key: &DocumentKey| {
            let body = DomainBody::decode(&**bodies.get(&key.to_string())?).ok()?;
            Some((body.tenant, body.domain))
        };
        SignedDomains(named.filter_map(summarize_domain).collect())
    }

    /// Returns whether the domain has a signing key. A wildcard without its own keys uses those of
    /// its parent domain.
    fn has_signing_key(&self, tenant: &str, summarize_domain: &str) -> bool {
        let has =
            |summarize_domain: &str| self.0.contains(&(tenant.into(), summarize_domain.into()));
        has(summarize_domain) || has(strip_wildcard_prefix(summarize_domain))
    }
}

/// Describes a document body as a JSON object, with a text summary in `says` and the fields in
/// `body`.
pub fn summarize_document(key: &str, body: &[u8], signed: &SignedDomains) -> Value {
    let description = match key.split('/').next() {
        Some("RelayDomain") => DomainBody::decode(body)
            .ok()
            .map(|body| domain(body, signed)),
        Some("RelayCluster") => ClusterBody::decode(body).ok().map(summarize_cluster),
        Some("SubmissionAccount") => AccountBody::decode(body).ok().map(summarize_account),
        Some("EventSink") => summarize_event_sink(key, body),
        Some("CaBundle") => CaBundleBody::decode(body).ok().map(summarize_ca_bundle),
        Some("EdgePool" | "DeliveryPool") => {
            let spec = serde_json::from_slice::<Value>(body).ok();
            let default = "default settings for nodes that were started without --pool";
            let says = describe_restricted_pool(key, body).unwrap_or_else(|| default.into());
            spec.map(|spec| json!({ "says": says, "body": spec }))
        }
        Some("TokenIssuer") => TokenIssuerBody::decode(body).ok().map(|body| {
            let says = format!("accepts service account tokens issued by {}", body.issuer);
            json!({ "says": says, "body": { "issuer": body.issuer } })
        }),
        Some("DkimKey" | "Credential" | "SinkSecret") => {
            Some(json!({ "says": ENCRYPTED_SUMMARY, "body": null }))
        }
        _ => describe_queue_internal(key).map(|says| json!({ "says": says, "body": null })),
    };
    description.unwrap_or_else(|| json!({ "says": format!("{} bytes that this version of postroad cannot decode", body.len()), "body": null }))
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
fn describe_restricted_pool(key: &str, body: &[u8]) -> Option<String> {
    let name = key.parse::<DocumentKey>().ok()?.name;
    let pool = resource::PoolAssignment::new(&name, &serde_json::from_slice(body).ok()?);
    pool.is_restricted
        .then(|| format!("sends {pool}, on nodes with --delivery-pool {name}"))
}

fn summarize_event_sink(key: &str, body: &[u8]) -> Option<Value> {
    let key: DocumentKey = key.parse().ok()?;
    let ResourceSettings::Webhook(sink) = ResourceSettings::decode(&key, body)? else {
        return None;
    };
    Some(json!({ "says": sinks::describe_sink(&sink), "body": sinks::to_json(&sink) }))
}

fn summarize_ca_bundle(body: CaBundleBody) -> Value {
    let certificates = body
        .certificates
        .iter()
        .filter_map(|der| keys::Certificate::from_der(der));
    let subjects: Vec<String> = certificates.map(|one| one.subject).collect();
    json!({ "says": format!("trusts {}", subjects.join(", ")), "body": { "subjects": subjects } })
}

fn describe_target(target: &MailServerBody) -> String {
    let tls = match (target.tls, target.any_certificate) {
        (0, _) => "",
        (1, _) => " (tls Off)",
        (2, true) => " (tls Encrypted)",
        (2, false) => " (tls Required)",
        (3, _) => " (tls Implicit)",
        _ => " (tls unknown)",
    };
    let ca = match target.ca_secret.as_str() {
        "" => String::new(),
        secret => format!(" (CA {secret})"),
    };
    if target.host.contains(':') {
        format!("[{}]:{}{tls}{ca}", target.host, target.port)
    } else {
        format!("{}:{}{tls}{ca}", target.host, target.port)
    }
}

fn domain(mut body: DomainBody, signed: &SignedDomains) -> Value {
    // Look up the key before restoring a retired (no longer declared) domain's former name, so that
    // such a domain never shows a key.
    let has_key = signed.has_signing_key(&body.tenant, &body.domain);
    let retired = body.retired.take();
    let is_retired = retired.is_some();
    if let Some(former) = retired {
        body.domain = former.domain;
        (body.inbound, body.outbound) = (former.inbound, former.outbound);
    }
    let mut summary = vec![body.domain.clone()];
    if is_retired {
        summary.push(
            "removed from the configuration; accepts no new mail and applies only to mail that is \
             already queued"
                .into(),
        );
    }
    let inbound = body.inbound.as_ref().map(|inbound| {
        let targets: Vec<String> = inbound.targets.iter().map(describe_target).collect();
        let route = if targets.is_empty() {
"MX hosts".to_owned()
} else {
targets.join(", ")
};
        let known = describe_recipient_validation(inbound.recipients.as_ref());
        let verification = Verification::from_wire_number(inbound.verification);
        let verified = match verification {
            Verification::Off => ", sender verification off",
            Verification::Report => "",
            Verification::Enforce => ", DMARC enforced",
        };
        summary.push(format!("inbound: {route}{}{verified}", known.0));
        json!({ "class": inbound.class, "targets": targets, "recipients": known.1, "verification": verification })
    });
    let outbound = body.outbound.as_ref().map(|outbound| {
        let networks = if outbound.networks.is_empty() {
"authenticated accounts only (no allowed networks)".to_owned()
} else {
outbound.networks.join(" ")
};
        let smart_hosts: Vec<String> = outbound.smart_hosts.iter().map(describe_smart_host).collect();
        let by = if smart_hosts.is_empty() {
String::new()
} else {
format!(", via {}", smart_hosts.join(" or "))
};
        summary.push(format!(
            "outbound: {networks}, {}, class {}{by}",
            signing_status(outbound, has_key),
            outbound.class
        ));
        let return_path = Some(&outbound.return_path_domain).filter(|summarize_domain| !summarize_domain.is_empty());
        summary.extend(return_path.map(|summarize_domain| format!("return path domain {summarize_domain}")));
        summary.extend(outbound.record_subject.then(|| "subjects are recorded".into()));
        let unsubscribe = outbound.unsubscribe.as_ref();
        summary.extend(unsubscribe.map(|it| format!("unsubscribe links for {}", it.classes.join(" "))));
        let unsubscribe = unsubscribe.map(|it| json!({ "url": it.url, "classes": it.classes }));
        let signing = outbound.signing();
        json!({ "class": outbound.class, "networks": outbound.networks, "sign": signing.sign,
                "defer_unsigned": signing.defer_unsigned, "has_key": has_key, "smart_hosts": smart_hosts,
                "limits": hourly_limits_json(outbound.limits.as_ref()), "return_path_domain": return_path,
                "sign_headers": outbound.sign_headers, "record_subject": outbound.record_subject,
                "unsubscribe": unsubscribe })
    });
    let rewriting = RewritingSummary::from_body(&body).filter(|_| !is_retired);
    summary.extend(rewriting.as_ref().map(RewritingSummary::describe));
    json!({ "says": summary.join("; "),
            "body": { "domain": body.domain, "tenant": body.tenant, "inbound": inbound, "outbound": outbound,
                      "rewriting": rewriting, "retired": is_retired } })
}

/// Describes recipient validation as text (empty if any address is accepted) and as JSON.
fn describe_recipient_validation(body: Option<&RecipientCheckBody>) -> (String, Value) {
    match body {
        None => (String::new(), json!({ "mode": "Any" })),
        Some(body) if body.mode == 1 => (
            format!(", {} recipients listed", body.list.len()),
            json!({ "mode": "List", "listed": body.list.len() }),
        ),
        Some(body) if body.mode == 2 => (
            ", recipients verified with the domain's mail server".into(),
            json!({ "mode": "CallForward" }),
        ),
        Some(_) => (
            ", recipients checked by a method that this version of postroad does not recognise"
                .into(),
            json!({ "mode": null }),
        ),
    }
}

fn signing_status(outbound: &OutboundBody, has_key: bool) -> &'static str {
    let signing = outbound.signing();
    match (signing.sign, has_key, signing.defer_unsigned) {
        (false, ..) => "unsigned",
        (true, true, false) => "signed",
        (true, true, true) => "signed (mail is deferred if it cannot be signed)",
        (true, false, false) => "unsigned (no DKIM key)",
        (true, false, true) => "deferred until a DKIM key is available",
    }
}

fn describe_smart_host(body: &SmartHostBody) -> String {
    let mut at = body
        .target
        .as_ref()
        .map(describe_target)
        .unwrap_or_default();
    if !body.recipient_domains.is_empty() {
        at += &format!(" for {}", body.recipient_domains.join(", "));
    }
    let mut login = match body.secret.as_str() {
        "" => String::new(),
        secret => format!(" with credentials {secret}"),
    };
    if !body.mechanism.is_empty() {
        login += &format!(" ({} only)", body.mechanism);
    }
    match body.sender.as_str() {
        "" => format!("{at}{login}"),
        sender => format!("{at}{login}, using sender address {sender}"),
    }
}

fn hourly_limits_json(body: Option<&HourlyLimitsBody>) -> Value {
    let nonzero = |limit: u32| (limit > 0).then_some(limit);
    let body = body.cloned().unwrap_or_default();
    json!({ "messages_per_hour": nonzero(body.messages_per_hour), "recipients_per_hour": nonzero(body.recipients_per_hour) })
}

/// Describes an account. Password verifiers and API key hashes are never shown.
fn summarize_account(body: AccountBody) -> Value {
    let api_keys = account::api_key_fingerprints(&body);
    let caveat = match (
        body.suspended,
        body.verifiers.is_empty() && api_keys.is_empty(),
    ) {
        (true, _) => ", suspended",
        (_, true) => ", no password yet",
        _ => "",
    };
    let on_behalf = if body.send_on_behalf {
        ", also on behalf of others"
    } else {
        ""
    };
    let summary = format!(
        "{} may send as {}{on_behalf}{}{caveat}",
        body.username,
        body.senders.join(", "),
        account::describe_api_keys(&api_keys)
    );
    json!({ "says": summary, "body": {
        "username": body.username, "senders": body.senders, "class": body.class, "networks": body.networks,
        "api_keys": api_keys, "send_on_behalf": body.send_on_behalf,
        "suspended": body.suspended, "passwords": body.verifiers.len(), "limits": hourly_limits_json(body.limits.as_ref()) } })
}

/// Returns the limits as JSON. `null` means unset, and 0 means no limit.
fn shared_limits_json(body: Option<SharedLimitsBody>) -> Value {
    let body = body.unwrap_or_default();
    json!({ "connections": body.connections, "messages_per_second": body.messages_per_second,
            "messages_per_hour": body.messages_per_hour })
}

/// Describes the cluster's overrides of the built-in delivery rate limits and reply rules, as text
/// and as JSON.
fn describe_pacing(body: &PacingBody) -> (String, Value) {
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
        json!({ "name": one.name, "provider": provider, "codes": one.codes, "enhanced": one.enhanced, "text": one.text,
                "action": ReplyAction::from_wire_number(one.action), "pause_seconds": nonzero(one.pause_seconds) })
    });
    let mut summary = format!(
        "; pacing: {} provider(s), {} tenant(s), {} reply rule(s)",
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

fn summarize_cluster(body: ClusterBody) -> Value {
    let delivery_pools = Vec::from_iter(body.delivery_pools.iter().map(pools::assignment_json));
    let block_list_checks = body.block_list_checks.as_ref().map(|checks| {
        json!({ "address_lists": pools::list_names(&checks.address_lists),
                "domain_lists": pools::list_names(&checks.domain_lists),
                "addresses": checks.addresses })
    });
    let reached = restrictions::describe_restrictions(&body)
        .map_or_else(String::new, |rule| format!("; {rule}"));
    let redirect_to = restrictions::redirect_address(&body).map(str::to_owned);
    let (only_to, catch) = (
        body.declared_only_to().to_vec(),
        restrictions::catch_inbox_json(&body),
    );
    let (paced, pacing) = body
        .pacing
        .as_ref()
        .map(describe_pacing)
        .unwrap_or_default();
    let rates = body.reputation.as_ref().map(describe_thresholds);
    let rates = rates.map_or_else(String::new, |text| format!("; {text}"));
    let reputation = body.reputation.as_ref().map(thresholds_json);
    let retry = body.retry.unwrap_or_default();
    let notice = match retry.delay_notice_after_hours {
        0 => "no delay notifications".to_owned(),
        hours => format!("delay notification after {hours} h"),
    };
    let resolvers = if body.resolvers.is_empty() {
        "system DNS servers".to_owned()
    } else {
        format!("DNS servers {}", body.resolvers.join(", "))
    };
    let name = match body.hostname.as_str() {
        "" => "no hostname configured".to_owned(),
        name => format!("hostname {name}"),
    };
    let addresses = match body.log_addresses {
        0 => "Full",
        1 => "Domain",
        _ => "None",
    };
    let summary = format!(
        "{name}{reached}; retry interval {} s to {} s, mail expires after {} h, {notice}; {resolvers}; addresses in logs: {addresses}{paced}{rates}",
        retry.first_seconds, retry.max_seconds, retry.give_up_after_hours
    );
    let events = body
        .events
        .map(|events| json!({ "days": events.days, "max_share": events.max_share_percent }));
    let suppression = body
        .suppression
        .map(|rule| json!({ "automatic": rule.automatic, "days": rule.days }));
    let next_hop_networks = body.next_hop_networks.map(|list| list.networks);
    json!({ "says": summary, "body": {
        "next_hop_networks": next_hop_networks,
        "delivery_pools": delivery_pools, "block_list_checks": block_list_checks,
        "max_token_lifetime_seconds": body.max_token_lifetime_seconds,
        "only_to": only_to, "catch": catch, "redirect_to": redirect_to,
        "events": events, "reputation": reputation, "suppression": suppression, "sink_networks": body.sink_networks, "pacing": pacing,
        "hostname": body.hostname, "log_addresses": addresses, "resolvers": body.resolvers, "retry": {
        "first_seconds": retry.first_seconds, "max_seconds": retry.max_seconds,
        "give_up_after_hours": retry.give_up_after_hours, "delay_notice_after_hours": retry.delay_notice_after_hours } } })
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
