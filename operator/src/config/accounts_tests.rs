//! Tests of which accounts reach edge nodes, and with what content.

use prost::Message;
use resource::document::AccountBody;
use resource::{RelayClusterSpec, RelayDomainSpec, SubmissionAccountStatus};
use sasl::{SALT_BYTES, ScramVerifier};
use serde_json::{Value, json};

use super::*;
use crate::conditions::ConditionsBuilder;

fn sample_account(namespace: &str, name: &str, created: i64, more: Value) -> SubmissionAccount {
    let mut spec = json!({"secretName": "login", "senders": ["shop.test"]});
    for (field, value) in more.as_object().into_iter().flatten() {
        spec[field] = value.clone();
    }
    let spec = serde_json::from_value(spec).expect("a good spec");
    let mut account = SubmissionAccount::new(name, spec);
    let time = jiff::Timestamp::from_second(created).expect("in range");
    let meta = &mut account.metadata;
    meta.namespace = Some(namespace.into());
    meta.creation_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(time));
    account
}

fn secret_with_password(password: &str) -> AccountSecret {
    AccountSecret {
        username: None,
        verifiers: vec![ScramVerifier::from_password(password, [7; SALT_BYTES])],
        api_keys: Vec::new(),
    }
}

fn with_readable_secret(account: &SubmissionAccount) -> AccountWithSecret<'_> {
    (
        account,
        Some(SecretValue::Valid(secret_with_password("one"))),
    )
}

/// Compiles accounts in a cluster where namespace `shop` owns shop.test and its subdomains, `other`
/// owns other.test, and `stranger` is not an allowed namespace.
fn compile_accounts(accounts: &[AccountWithSecret<'_>]) -> CompiledAccounts {
    let in_list = json!({"key": "kubernetes.io/metadata.name", "operator": "In", "values": ["shop", "other"]});
    let selector = json!({"matchExpressions": [in_list]});
    let access = json!({"allowedNamespaces": {"from": "Selector", "selector": selector}});
    let cluster: RelayClusterSpec =
        serde_json::from_value(json!({"access": access})).expect("a good cluster");
    let home = Cluster {
        namespace: "mail",
        access: &cluster.access,
    };
    let labels = ["shop", "other", "stranger"].map(|name| {
        let label = ("kubernetes.io/metadata.name".to_owned(), name.to_owned());
        (name.to_owned(), [label].into())
    });
    let domain = |domain: &str| -> RelayDomainSpec {
        let spec = json!({"domain": domain, "outbound": {}});
        serde_json::from_value(spec).expect("a good domain")
    };
    let domains = [
        ("shop", domain("shop.test")),
        ("shop", domain("*.shop.test")),
        ("other", domain("other.test")),
    ];
    let domains = SenderDomainOwners::new(domains.iter().map(|(of, spec)| (*of, spec)));
    compile(home, &labels.into(), &domains, accounts, None)
}

fn rejection_reasons(all: &CompiledAccounts) -> Vec<Option<Reason>> {
    let verdicts = all.outcomes.iter();
    let refusals = verdicts.map(|verdict| verdict.refusal.as_ref().map(|(reason, _)| *reason));
    refusals.collect()
}

fn only_document_body(all: &CompiledAccounts) -> AccountBody {
    assert_eq!(all.documents.len(), 1);
    AccountBody::decode(all.documents[0].body.clone()).expect("its own")
}

#[test]
fn an_account_sends_from_domains_of_its_own_namespace_only() {
    let own = sample_account("shop", "own", 1, json!({}));
    let below = sample_account(
        "shop",
        "below",
        1,
        json!({"senders": ["news@eu.shop.test"]}),
    );
    let thief = sample_account("other", "thief", 1, json!({}));
    let half = sample_account(
        "other",
        "half",
        1,
        json!({"senders": ["other.test", "shop.test"]}),
    );
    let stranger = sample_account("stranger", "any", 1, json!({}));
    let all = [&own, &below, &thief, &half, &stranger].map(with_readable_secret);
    let all = compile_accounts(&all);
    let refused = [
        None,
        None,
        Some(Reason::SenderNotAllowed),
        None,
        Some(Reason::NamespaceNotAllowed),
    ];
    assert_eq!(rejection_reasons(&all), refused);
    let keys: Vec<String> = all
        .documents
        .iter()
        .map(|one| one.key.to_string())
        .collect();
    assert_eq!(
        keys,
        [
            "SubmissionAccount/shop/own",
            "SubmissionAccount/shop/below",
            "SubmissionAccount/other/half"
        ]
    );
    let fault = all.outcomes[3].fault.as_ref().expect("one does not count");
    assert_eq!(fault.0, Reason::SenderNotAllowed);
    assert!(fault.1.contains("shop.test"), "{}", fault.1);
}

#[test]
fn older_account_wins_username_conflict() {
    let young = sample_account("shop", "a", 20, json!({"username": "Web"}));
    let old = sample_account(
        "other",
        "b",
        10,
        json!({"username": "web", "senders": ["other.test"]}),
    );
    let all = compile_accounts(&[with_readable_secret(&young), with_readable_secret(&old)]);
    assert_eq!(
        rejection_reasons(&all),
        [Some(Reason::UsernameConflict), None]
    );
    // An account from a namespace that the cluster does not allow does not reserve its username.
    let stranger = sample_account("stranger", "c", 1, json!({"username": "web"}));
    let all = compile_accounts(&[with_readable_secret(&old), with_readable_secret(&stranger)]);
    assert_eq!(
        rejection_reasons(&all),
        [None, Some(Reason::NamespaceNotAllowed)]
    );
    assert_eq!(all.outcomes[0].username, "web");
}

#[test]
fn unreadable_secret_keeps_password_and_deleted_one_revokes_it() {
    let own = sample_account("shop", "own", 1, json!({}));
    let unread = |former| Some(SecretValue::Unreadable("has no `password`".into(), former));
    let all = compile_accounts(&[(&own, unread(Some(secret_with_password("one"))))]);
    assert_eq!(
        only_document_body(&all),
        only_document_body(&compile_accounts(&[with_readable_secret(&own)]))
    );
    let fault = all.outcomes[0].fault.clone().expect("it is said");
    assert_eq!(
        fault,
        (Reason::SecretUnreadable, "has no `password`".into())
    );

    // This operator process never read the Secret, but an earlier one may have, so nodes must keep
    // their copy.
    let all = compile_accounts(&[(&own, unread(None))]);
    assert!(all.documents.is_empty());
    assert!(all.kept_keys.contains("SubmissionAccount/shop/own"));

    let gone = Some(SecretValue::Missing("there is no Secret login".into()));
    let all = compile_accounts(&[(&own, gone)]);
    assert!(only_document_body(&all).verifiers.is_empty() && all.kept_keys.is_empty());
    assert!(all.outcomes[0].fault.is_some());
}

#[test]
fn suspension_applies_despite_unreadable_secret() {
    let own = sample_account("shop", "own", 1, json!({"state": "Suspended"}));
    let all = compile_accounts(&[(&own, Some(SecretValue::Unreadable("no".into(), None)))]);
    assert!(only_document_body(&all).suspended && all.kept_keys.is_empty());
}

#[test]
fn username_from_secret_is_kept_while_unreadable() {
    let mut own = sample_account("shop", "own", 1, json!({}));
    own.status = Some(SubmissionAccountStatus {
        username: Some("web".into()),
        ..SubmissionAccountStatus::default()
    });
    let young = sample_account("shop", "young", 2, json!({"username": "web"}));
    let unread = Some(SecretValue::Unreadable("no".into(), None));
    let all = compile_accounts(&[(&own, unread), with_readable_secret(&young)]);
    assert_eq!(
        rejection_reasons(&all),
        [None, Some(Reason::UsernameConflict)]
    );
}

#[test]
fn an_account_with_verifiers_of_its_own_needs_no_secret() {
    let verifier = secret_with_password("one").verifiers[0].to_string();
    let own = json!({"secretName": null, "verifiers": [verifier]});
    let own = sample_account("shop", "own", 1, own);
    let all = compile_accounts(&[(&own, None)]);
    assert_eq!(only_document_body(&all).verifiers, [verifier]);
    assert_eq!(all.outcomes[0].fault, None);
}

#[test]
fn an_older_account_cannot_take_a_username_that_is_in_use() {
    let status = |username: &str, accepted| {
        let mut conditions = ConditionsBuilder::new(&[], None, jiff::Timestamp::UNIX_EPOCH);
        let reason = if accepted {
            Reason::AsDeclared
        } else {
            Reason::UsernameConflict
        };
        conditions.set("Accepted", accepted, reason, "");
        SubmissionAccountStatus {
            conditions: conditions.finish(&[]),
            username: Some(username.into()),
            ..Default::default()
        }
    };
    let mut young = sample_account("shop", "a", 20, json!({"username": "web"}));
    young.status = Some(status("Web", true));
    let renamed = json!({"username": "web", "senders": ["other.test"]});
    let mut old = sample_account("other", "b", 10, renamed);
    // Check the older account with both statuses: right after its rename, and after the rejection
    // was written.
    for before in [status("printer", true), status("web", false)] {
        old.status = Some(before);
        let all = compile_accounts(&[with_readable_secret(&old), with_readable_secret(&young)]);
        assert_eq!(
            rejection_reasons(&all),
            [Some(Reason::UsernameConflict), None]
        );
    }
}
