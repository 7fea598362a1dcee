//! Tests for which RelayDomain owns a mail domain when several claim it, in any order.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use resource::{
    Access, AllowedNamespaces, Cluster, DomainClaim, DomainClaimRejection, DomainOwnership,
    InboundSpec, LabelSelector, NamespacesFrom, OutboundSpec, RelayDomainSpec, challenge_txt_value,
    resolve_domain_claims,
};

fn relay_domain_spec(name: &str, networks: &[&str]) -> RelayDomainSpec {
    RelayDomainSpec {
        cluster_ref: Default::default(),
        domain: name.into(),
        aliases: None,
        inbound: Some(InboundSpec::default()),
        outbound: Some(OutboundSpec {
            networks: networks.iter().map(ToString::to_string).collect(),
            ..Default::default()
        }),
    }
}

fn access_policy(from: NamespacesFrom, ownership: Option<DomainOwnership>) -> Access {
    Access {
        allowed_namespaces: AllowedNamespaces {
            from,
            selector: (from == NamespacesFrom::Selector).then(|| LabelSelector {
                match_labels: BTreeMap::from([("mail".into(), "yes".into())]),
                match_expressions: Vec::new(),
            }),
        },
        domain_ownership: ownership,
        networks: vec!["10.0.0.0/8".into()],
        ..Access::default()
    }
}

struct TestDomainClaim {
    namespace: &'static str,
    name: &'static str,
    created: i64,
    labels: BTreeMap<String, String>,
    spec: RelayDomainSpec,
    proven: bool,
}

fn unverified_domain_claim(
    namespace: &'static str,
    name: &'static str,
    created: i64,
    spec: RelayDomainSpec,
) -> TestDomainClaim {
    TestDomainClaim {
        namespace,
        name,
        created,
        labels: BTreeMap::new(),
        spec,
        proven: false,
    }
}

fn resolve_domain_ownership(
    access: &Access,
    all: &[TestDomainClaim],
) -> Vec<Result<(), DomainClaimRejection>> {
    let claims: Vec<DomainClaim<'_>> = all
        .iter()
        .map(|one| DomainClaim {
            namespace: one.namespace,
            name: one.name,
            created: one.created,
            labels: &one.labels,
            spec: &one.spec,
            ownership_verified: one.proven,
        })
        .collect();
    resolve_domain_claims(
        Cluster {
            namespace: "mail",
            access,
        },
        &claims,
    )
}

#[test]
fn younger_claim_to_same_domain_is_rejected() {
    let access = access_policy(NamespacesFrom::All, Some(DomainOwnership::Trust));
    let all = [
        unverified_domain_claim("thief", "gmail", 20, relay_domain_spec("shop.example", &[])),
        unverified_domain_claim(
            "shop",
            "shop",
            10,
            relay_domain_spec("SHOP.example", &["10.1.0.0/16"]),
        ),
    ];
    let judged = resolve_domain_ownership(&access, &all);
    let refused = judged[0].clone().unwrap_err();
    assert_eq!(refused.condition_reason(), "DomainConflict");
    assert_eq!(
        refused.to_string(),
        "shop.example is already used by the older RelayDomain shop/shop; a domain can have only one RelayDomain per cluster"
    );
    assert_eq!(judged[1], Ok(()));
}

#[test]
fn claim_with_disallowed_network_still_reserves_domain() {
    let access = access_policy(NamespacesFrom::All, Some(DomainOwnership::Trust));
    let all = [
        unverified_domain_claim(
            "a",
            "one",
            10,
            relay_domain_spec("shop.example", &["10.0.0.0/8", "192.0.2.0/24"]),
        ),
        unverified_domain_claim("b", "two", 20, relay_domain_spec("shop.example", &[])),
    ];
    let judged = resolve_domain_ownership(&access, &all);
    let refused = judged[0].clone().unwrap_err();
    assert_eq!(
        (refused.condition_reason(), refused.field_path()),
        ("NetworkNotAllowed", "spec.outbound.networks[1]".into())
    );
    assert_eq!(
        judged[1].clone().unwrap_err().condition_reason(),
        "DomainConflict"
    );
}

#[test]
fn disallowed_or_unproven_claims_do_not_reserve_domain() {
    let all = [
        unverified_domain_claim("stranger", "x", 1, relay_domain_spec("shop.example", &[])),
        unverified_domain_claim("mail", "y", 2, relay_domain_spec("shop.example", &[])),
    ];
    let same = resolve_domain_ownership(&access_policy(NamespacesFrom::Same, None), &all);
    assert_eq!(
        same[0].clone().unwrap_err().condition_reason(),
        "NamespaceNotAllowed"
    );
    assert_eq!(same[1], Ok(()));

    // When all namespaces are allowed, domain ownership must by default be proven with a DNS
    // record.
    let mut all = all;
    all[1].proven = true;
    let dns = resolve_domain_ownership(&access_policy(NamespacesFrom::All, None), &all);
    let refused = dns[0].clone().unwrap_err();
    assert_eq!(refused.condition_reason(), "OwnershipNotVerified");
    assert!(
        refused
            .to_string()
            .contains("_postroad-challenge.shop.example")
    );
    assert_eq!(dns[1], Ok(()));

    let chosen = access_policy(NamespacesFrom::Selector, Some(DomainOwnership::Trust));
    assert_eq!(
        resolve_domain_ownership(&chosen, &all)[0]
            .clone()
            .unwrap_err()
            .condition_reason(),
        "NamespaceNotAllowed"
    );
    all[0].labels.insert("mail".into(), "yes".into());
    assert_eq!(resolve_domain_ownership(&chosen, &all)[0], Ok(()));
}

#[test]
fn challenge_depends_on_cluster_namespace_and_domain() {
    let one = challenge_txt_value(&[1; 16], "a", "b.example");
    assert!(
        one.starts_with("postroad-challenge=") && one.len() == 51,
        "{one}"
    );
    let others = [
        challenge_txt_value(&[2; 16], "a", "b.example"),
        challenge_txt_value(&[1; 16], "b", "b.example"),
        challenge_txt_value(&[1; 16], "a", "c.example"),
    ];
    assert!(!others.contains(&one));
    assert_eq!(one, challenge_txt_value(&[1; 16], "a", "b.example"));
}

proptest! {
    #[test]
    fn one_claim_per_domain_wins_regardless_of_order(
        claims in prop::collection::vec(
            (0usize..3, 0usize..4, 0i64..3, 0usize..3, any::<bool>(), any::<bool>()),
            1..12,
        ),
        from in prop_oneof![Just(NamespacesFrom::Same), Just(NamespacesFrom::All)],
        ownership in prop_oneof![
            Just(None), Just(Some(DomainOwnership::DNS)), Just(Some(DomainOwnership::Trust)),
        ],
        seed in any::<u64>(),
    ) {
        const NAMESPACES: [&str; 3] = ["mail", "a", "b"];
        const RESOURCE_NAMES: [&str; 4] = ["w", "x", "y", "z"];
        const CLAIMED_DOMAINS: [&str; 3] = ["a.example", "b.example", "A.example"];
        let access = access_policy(from, ownership);
        let mut seen = BTreeSet::new();
        let mut all: Vec<TestDomainClaim> = claims
            .into_iter()
            .filter(|(namespace, name, ..)| seen.insert((*namespace, *name)))
            .map(|(namespace, name, created, of, outside, proven)| {
                let networks: &[&str] = if outside {
                    &["192.0.2.0/24"]
                } else {
                    &["10.2.0.0/16"]
                };
                TestDomainClaim {
                    proven,
                    ..unverified_domain_claim(
                        NAMESPACES[namespace],
                        RESOURCE_NAMES[name],
                        created,
                        relay_domain_spec(CLAIMED_DOMAINS[of], networks),
                    )
                }
            })
            .collect();
        let answers = resolve_domain_ownership(&access, &all);
        let mut holders = BTreeMap::new();
        for (one, answer) in all.iter().zip(&answers) {
            let name = one.spec.domain.to_ascii_lowercase();
            if answer.is_ok() {
                prop_assert!(
                    holders
                        .insert(name, (one.created, one.namespace, one.name))
                        .is_none(),
                    "two hold one name"
                );
                prop_assert!(from == NamespacesFrom::All || one.namespace == "mail");
                prop_assert!(
                    access.effective_domain_ownership() == DomainOwnership::Trust || one.proven
                );
                prop_assert!(
                    !one.spec
                        .outbound
                        .as_ref()
                        .unwrap()
                        .networks
                        .contains(&"192.0.2.0/24".to_owned())
                );
            }
        }
        // A claim rejected for a conflict must be newer than the claim that holds the domain, even
        // if the holder's networks are invalid.
        for (one, answer) in all.iter().zip(&answers) {
            if let Err(DomainClaimRejection::DomainConflict { holder, .. }) = answer {
                let other = all
                    .iter()
                    .find(|other| format!("{}/{}", other.namespace, other.name) == *holder)
                    .unwrap();
                prop_assert!(
                    (other.created, other.namespace, other.name)
                        < (one.created, one.namespace, one.name)
                );
            }
        }
        let before: BTreeMap<_, _> = all
            .iter()
            .zip(&answers)
            .map(|(one, answer)| ((one.namespace, one.name), answer.clone()))
            .collect();
        let length = all.len();
        all.rotate_left(seed as usize % length);
        all.swap(0, seed as usize / 7 % length);
        let after: BTreeMap<_, _> = all
            .iter()
            .zip(resolve_domain_ownership(&access, &all))
            .map(|(one, answer)| ((one.namespace, one.name), answer))
            .collect();
        prop_assert_eq!(before, after);
    }
}

#[test]
fn a_directory_may_give_a_wildcard_and_any_username_to_another_namespace() {
    let domain = |name: &str| serde_json::json!({"domain": name, "outbound": {}});
    let account = serde_json::json!({
        "username": "app@else.example", "secretName": "app", "senders": ["de.shop.example"],
    });
    crate::logins::compile_resources(&[
        ("RelayDomain", "a", domain("shop.example")),
        ("RelayDomain", "b", domain("*.shop.example")),
        ("SubmissionAccount", "b", account),
    ])
    .unwrap();
}
