//! Tests for account logins, sender permissions and validation errors.

use std::sync::Arc;

use message::Mailbox;
use resource::encode::{
    AccountSecret, ResourceId, account_username, encode_submission_account,
    encode_token_issuer_document,
};
use resource::{
    Account, AccountCandidate, Catalog, CompiledResources, ConfigDocumentStore, DocumentKind,
    SenderDomainOwners, SubmissionAccountSpec, compile_dir, validate_accounts,
};
use sasl::ScramVerifier;

fn password_verifier(password: &str) -> String {
    ScramVerifier::from_password(password, [7; 16]).to_string()
}

fn account_yaml(namespace: &str, name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: SubmissionAccount\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {spec}\n"
    )
}

fn relay_domain_yaml(namespace: &str, name: &str, spec: &str) -> String {
    account_yaml(namespace, name, spec).replace("SubmissionAccount", "RelayDomain")
}

/// Returns RelayDomain YAML for two tenants. One domain of `bank` lies under a wildcard declared by
/// `shop`.
fn sample_domains_yaml() -> String {
    [
        relay_domain_yaml(
            "shop",
            "shop",
            "{domain: shop.example, outbound: {class: bulk}}",
        ),
        relay_domain_yaml("shop", "below", "{domain: '*.shop.example', outbound: {}}"),
        relay_domain_yaml(
            "bank",
            "pay",
            "{domain: pay.shop.example, inbound: {}, outbound: {}}",
        ),
        relay_domain_yaml("shop", "in", "{domain: in.example, inbound: {}}"),
    ]
    .concat()
}

fn compile_yaml(text: &str) -> Result<CompiledResources, String> {
    let compiled = compile_dir(vec![("a.yaml".into(), text.into())]);
    compiled.map_err(|error| error.to_string())
}

fn catalog_with_account(spec: &str) -> Result<Catalog, String> {
    let verifiers = format!("{{verifiers: ['{}'], ", password_verifier("pencil"));
    let spec = spec.replacen('{', &verifiers, 1);
    compile_yaml(&(sample_domains_yaml() + &account_yaml("shop", "ann", &spec)))
        .map(|compiled| compiled.to_catalog())
}

fn may_send_as(account: &Account, address: &str) -> bool {
    account.may_send_as(&Mailbox::parse(address, true).expect("an address"))
}

#[test]
fn an_account_logs_in_by_its_name_in_any_letter_case() {
    let catalog = catalog_with_account("{senders: [shop.example]}").unwrap();
    let found = catalog.account("Ann@Shop").expect("it is there");
    assert!(found.verifiers[0].matches_password("pencil"));
    assert_eq!(
        (&*found.name, &*found.tenant, &*found.class),
        ("account ann@shop of shop", "shop", "bulk")
    );
    assert!(catalog.has_accounts() && !catalog.relays_nothing());
    assert!(catalog.account("ann").is_none());
    let named = catalog_with_account(
        "{username: Printer-7, class: slow, state: suspended, senders: [shop.example], limits: {messagesPerHour: 9}}",
    );
    let named = named.unwrap();
    let found = named.account("printer-7").expect("it is there");
    assert_eq!((&*found.username, &*found.class), ("Printer-7", "slow"));
    assert!(found.suspended);
    assert_eq!(
        (found.messages_per_hour, found.recipients_per_hour),
        (Some(9), None)
    );
}

#[test]
fn account_sends_only_from_its_senders_and_tenant_domains() {
    for (senders, address, may) in [
        ("[shop.example]", "ann@shop.example", true),
        ("[shop.example]", "Ann@SHOP.example", true),
        ("['@shop.example']", "ann@shop.example", true),
        ("['*@shop.example']", "ann@shop.example", true),
        ("['*@shop.example']", "ann@a.shop.example", false),
        ("['*@*.shop.example']", "ann@a.shop.example", true),
        ("[shop.example]", "ann@a.shop.example", false),
        ("['*.shop.example']", "ann@a.shop.example", true),
        ("['*.shop.example']", "ann@shop.example", false),
        // These domains match the wildcard but belong to another tenant.
        ("['*.shop.example']", "ann@pay.shop.example", false),
        ("['*.shop.example']", "ann@x.pay.shop.example", false),
        ("[Ann@shop.example]", "ann@shop.example", true),
        ("[ann@shop.example]", "ann+orders@shop.example", true),
        ("[ann@shop.example]", "annabel@shop.example", false),
        ("[ann@shop.example]", "ann@a.shop.example", false),
        ("[ann+orders@shop.example]", "ann@shop.example", false),
        ("[shop.example]", "ann@[192.0.2.1]", false),
    ] {
        let catalog = catalog_with_account(&format!("{{senders: {senders}}}")).unwrap();
        let account = catalog.account("ann@shop").expect("it is there");
        assert_eq!(may_send_as(account, address), may, "{senders} {address}");
    }
}

#[test]
fn an_account_may_be_bound_to_networks() {
    let from = |spec: &str, client: Option<&str>| {
        let catalog = catalog_with_account(spec).unwrap();
        let account: &Arc<Account> = catalog.account("ann@shop").expect("it is there");
        account.may_log_in_from(client.map(|client| client.parse().expect("an address")))
    };
    let bound = "{senders: [shop.example], networks: [10.0.0.0/8]}";
    assert!(from(bound, Some("::ffff:10.1.2.3")));
    assert!(!from(bound, Some("192.0.2.1")) && !from(bound, None));
    assert!(from("{senders: [shop.example]}", None));
}

#[test]
fn account_errors_suggest_a_fix() {
    for (spec, text) in [
        (
            "{}",
            "spec.senders: required field is missing; list the domains or addresses",
        ),
        (
            "{senders: [else.example]}",
            "spec.senders[0]: namespace shop may not send mail from else.example; create a \
             RelayDomain in that namespace with `domain: else.example` and `outbound: {}`",
        ),
        (
            "{senders: [a@pay.shop.example]}",
            "may not send mail from pay.shop.example",
        ),
        (
            "{senders: [in.example]}",
            "may not send mail from in.example",
        ),
        ("{senders: ['*']}", "may not send mail from *"),
        (
            "{senders: ['a b@shop.example']}",
            "invalid email address or domain",
        ),
        (
            "{senders: [shop.example], networks: [0.0.0.0/0]}",
            "matches every address",
        ),
        (
            "{senders: [shop.example], secretName: ann}",
            "secretName and verifiers are mutually exclusive",
        ),
        (
            "{senders: [shop.example], username: 'a b'}",
            "invalid username",
        ),
        (
            "{senders: [shop.example], state: Off}",
            "expected Active or Suspended",
        ),
    ] {
        let output = catalog_with_account(spec).unwrap_err();
        assert!(output.contains(text), "{spec}: {output}");
    }
    let output =
        compile_yaml(&account_yaml("shop", "ann", "{senders: [shop.example]}")).unwrap_err();
    assert!(output.contains("spec.verifiers: missing"), "{output}");
}

/// Each case is a plausible place for a user to put a password by mistake.
#[test]
fn misplaced_password_is_not_echoed() {
    for spec in [
        "{verifiers: hunter2}",
        "{verifiers: [hunter2]}",
        "{verifiers: {hunter2: hunter2}}",
        "{verifiers: [[hunter2]]}",
        "{password: hunter2}",
        "{Pass_Word: hunter2}",
        "{secretName: 'hunter2!'}",
        "{password: '@hunter2', }}",
        "\n  password: @hunter2",
        "\n  password: %hunter2",
        "\n  password: *hunter2",
        "\n  verifiers:\n  - `hunter2",
    ] {
        let output = compile_yaml(&account_yaml("shop", "ann", spec)).unwrap_err();
        assert!(!output.contains("hunter2"), "{spec}: {output}");
    }
    let output = compile_yaml(&account_yaml("shop", "ann", "{password: hunter2}")).unwrap_err();
    assert!(output.contains("set secretName: NAME"), "{output}");
}

#[test]
fn duplicate_username_error_names_both_accounts() {
    let spec = format!(
        "{{verifiers: ['{}'], senders: [shop.example], username: NAME}}",
        password_verifier("a")
    );
    let first = account_yaml("shop", "one", &spec);
    let second = account_yaml("shop", "two", &spec.replace("NAME", "name"));
    let output = compile_yaml(&(sample_domains_yaml() + &first + &second)).unwrap_err();
    assert!(
        output.contains("(SubmissionAccount shop/two): spec.username: username `name` is already used by SubmissionAccount shop/one in a.yaml, line "),
        "{output}"
    );
}

#[test]
fn account_has_no_verifiers_until_password_file_is_read() {
    let ann = account_yaml("shop", "ann", "{secretName: ann, senders: [shop.example]}");
    let mut compiled = compile_yaml(&(sample_domains_yaml() + &ann)).unwrap();
    let before = compiled.to_catalog();
    assert!(
        before
            .account("ann@shop")
            .expect("it is there")
            .verifiers
            .is_empty()
    );
    let file = compiled.accounts[0].clone();
    assert_eq!(
        (file.name.as_str(), file.secret_name.as_str()),
        ("ann", "ann")
    );
    let secret = AccountSecret {
        username: Some("shop-mailer".into()),
        verifiers: vec![ScramVerifier::from_password("pencil", [7; 16])],
        api_keys: Vec::new(),
    };
    let named = ResourceId {
        namespace: &file.namespace,
        name: &file.name,
        generation: 0,
    };
    let document = encode_submission_account(named, &file.spec, &secret).unwrap();
    compiled.documents.retain(|one| one.key != document.key);
    compiled.documents.push(document);
    let catalog = compiled.to_catalog();
    let found = catalog.account("shop-mailer").expect("it is there");
    assert!(found.verifiers[0].matches_password("pencil"));
}

#[test]
fn domain_used_by_an_account_needs_no_networks() {
    let spec = format!(
        "{{verifiers: ['{}'], senders: [ann@shop.example]}}",
        password_verifier("a")
    );
    let unsigned = relay_domain_yaml(
        "shop",
        "shop",
        "{domain: shop.example, outbound: {dkim: {mode: Off}}}",
    );
    let warnings = |text: &str| compile_yaml(text).unwrap().warnings;
    assert_eq!(warnings(&unsigned).len(), 1);
    assert_eq!(
        warnings(&(unsigned + &account_yaml("shop", "ann", &spec))),
        []
    );
}

#[test]
fn verifiers_with_different_salts_produce_a_warning() {
    let warnings = |second: ScramVerifier| {
        let spec = format!(
            "{{verifiers: ['{}', '{second}'], senders: [shop.example]}}",
            password_verifier("new")
        );
        let text = relay_domain_yaml(
            "shop",
            "shop",
            "{domain: shop.example, outbound: {dkim: {mode: Off}}}",
        );
        let compiled = compile_yaml(&(text + &account_yaml("shop", "ann", &spec))).unwrap();
        let warnings = compiled.warnings.iter().map(ToString::to_string);
        warnings.collect::<Vec<String>>()
    };
    assert_eq!(
        warnings(ScramVerifier::from_password("old", [7; 16])),
        [""; 0]
    );
    let output = warnings(ScramVerifier::from_password("old", [8; 16]));
    assert!(
        output.len() == 1
            && output[0].contains("spec.verifiers[1]: this password verifier has a different salt"),
        "{output:?}"
    );
}

#[test]
fn older_account_wins_username_and_squatting_is_rejected() {
    let spec = |senders: &str| -> SubmissionAccountSpec {
        serde_json::from_str(&format!("{{\"senders\": [{senders}]}}")).unwrap()
    };
    let (shop, bank) = (
        spec("\"shop.example\""),
        spec("\"pay.shop.example\", \"shop.example\""),
    );
    let web = SubmissionAccountSpec {
        service_account_name: Some("web".into()),
        ..shop.clone()
    };
    let declared = |domain: &str| -> resource::RelayDomainSpec {
        serde_json::from_str(&format!("{{\"domain\": \"{domain}\", \"outbound\": {{}}}}")).unwrap()
    };
    let own = [
        ("shop", declared("shop.example")),
        ("bank", declared("pay.shop.example")),
    ];
    let domains = SenderDomainOwners::new(own.iter().map(|(namespace, spec)| (*namespace, spec)));
    let claim = |namespace, name, created, username| AccountCandidate {
        accepted_as: None,
        namespace,
        name,
        created,
        username,
        spec: match (namespace, name) {
            ("shop", "d" | "g") => &web,
            ("shop", _) => &shop,
            _ => &bank,
        },
    };
    let claims = [
        claim("shop", "a", 5, "printer"),
        claim("bank", "b", 3, "Printer"),
        claim("bank", "c", 1, "ann@shop"),
        claim("shop", "d", 9, "ann@shop"),
        claim("shop", "e", 9, "ann@shop.example"),
        claim("bank", "f", 1, "x@shop.example"),
        claim("shop", "g", 10, "g@shop"),
    ];
    let results = validate_accounts(
        &domains,
        &claims,
        resource::encode::ResourceSource::Kubernetes,
    );
    let output = |n: usize| -> Vec<String> {
        let refusals = results[n].iter();
        refusals
            .map(|one| format!("{} {}: {one}", one.blocks_publishing(), one.field_path()))
            .collect()
    };
    for (n, texts) in [
        (
            0,
            &["true spec.username: username `printer` is already used by account bank/b"][..],
        ),
        (
            1,
            &["false spec.senders[1]: namespace bank may not send mail from shop.example"],
        ),
        (
            2,
            &[
                "true spec.username: username `ann@shop` is not allowed: the part after `@` must \
                 be the namespace (bank) or",
                "false spec.senders[1]",
            ],
        ),
        (3, &[]),
        (4, &[]),
        (
            5,
            &[
                "true spec.username: username `x@shop.example` is not allowed: the part after `@`",
                "false spec.senders[1]",
            ],
        ),
        (
            6,
            &[
                "true spec.serviceAccountName: ServiceAccount web is already used by account \
                 shop/d",
            ],
        ),
    ] {
        let output = output(n);
        let fits = output
            .iter()
            .zip(texts)
            .all(|(output, text)| output.starts_with(text));
        assert!(fits && output.len() == texts.len(), "{n}: {output:#?}");
    }
    let named = ResourceId {
        namespace: "shop",
        name: "ann",
        generation: 1,
    };
    let secret = AccountSecret::default();
    assert_eq!(account_username(named, &shop, &secret), "ann@shop");
}

/// A JSON Web Key Set with an EdDSA key and the P-256 key from RFC 7517 appendix A.1.
const SAMPLE_JWKS: &str = r#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "AA"}, {"kty": "EC", "crv": "P-256", "kid": "1",
    "x": "MKBCTNIcKUSDii11ySs3526iDZ8AiTo7Tu6KPAqv7D4", "y": "4Etl6SRW2YiLUrN5vfvVHuhp7x8PxltmWWlbbM4IFyM"}]}"#;

#[test]
fn catalog_resolves_service_account_and_token_issuer() {
    let named = |name| ResourceId {
        namespace: "shop",
        name,
        generation: 1,
    };
    let spec = r#"{"serviceAccountName": "web", "senders": ["shop.example"]}"#;
    let spec: SubmissionAccountSpec = serde_json::from_str(spec).unwrap();
    let account =
        encode_submission_account(named("shop-web"), &spec, &AccountSecret::default()).unwrap();
    let issuer =
        encode_token_issuer_document(named("postroad"), "https://kubernetes.test", SAMPLE_JWKS)
            .unwrap();
    let mut node = ConfigDocumentStore::default();
    let documents = [account, issuer].map(|document| (document.key, document.body));
    assert_eq!(node.apply_changes(documents, []), []);
    let catalog = node.build_catalog(&Catalog::default());
    let found = catalog
        .account_by_service_account("shop", "web")
        .expect("it is there");
    assert_eq!(&*found.username, "shop-web@shop");
    assert!(catalog.account_by_service_account("bank", "web").is_none());
    let issuer = catalog.token_issuer().expect("it is there");
    assert_eq!(&*issuer.issuer, "https://kubernetes.test");
    for (issuer, jwks) in [("a", "{}"), ("a", r#"{"keys": []}"#), ("", SAMPLE_JWKS)] {
        assert!(
            encode_token_issuer_document(named("postroad"), issuer, jwks).is_err(),
            "{jwks}"
        );
    }
    let output = compile_yaml(&domains_and_account_yaml(
        "{serviceAccountName: web, senders: [shop.example]}",
    ));
    assert!(output.unwrap_err().contains("supported only on Kubernetes"));
}

fn domains_and_account_yaml(spec: &str) -> String {
    sample_domains_yaml() + &account_yaml("shop", "ann", spec)
}

#[test]
fn username_can_move_between_accounts_but_stays_unique() {
    let documents = |text: &str| {
        let compiled = compile_yaml(&(sample_domains_yaml() + text))
            .unwrap()
            .documents;
        let accounts = compiled.into_iter();
        let accounts = accounts.filter(|one| one.key.kind == DocumentKind::SubmissionAccount);
        accounts.map(|one| (one.key, one.body)).collect::<Vec<_>>()
    };
    let account_with_username = |name: &str, username: &str| {
        let verifier = password_verifier(name);
        let spec =
            format!("{{verifiers: ['{verifier}'], senders: [shop.example], username: {username}}}");
        account_yaml("shop", name, &spec)
    };
    let mut node = ConfigDocumentStore::default();
    assert_eq!(
        node.apply_changes(
            documents(&(account_with_username("a", "one") + &account_with_username("b", "two"))),
            []
        ),
        []
    );
    let rejected = node.apply_changes(documents(&account_with_username("b", "One")), []);
    assert_eq!(rejected.len(), 1);
    assert!(
        rejected[0].1.contains("SubmissionAccount/shop/a"),
        "{rejected:?}"
    );
    let logs_in = |node: &ConfigDocumentStore, username: &str, password: &str| {
        let catalog = node.build_catalog(&Catalog::default());
        let account = catalog.account(username);
        account.is_some_and(|account| account.verifiers[0].matches_password(password))
    };
    assert!(logs_in(&node, "one", "a") && logs_in(&node, "two", "b"));
    assert_eq!(
        node.apply_changes(
            documents(&(account_with_username("a", "two") + &account_with_username("b", "one"))),
            []
        ),
        []
    );
    assert!(logs_in(&node, "one", "b") && logs_in(&node, "two", "a"));
}

#[test]
fn older_edges_find_no_http_credential_of_a_restricted_account() {
    use prost::Message;
    use resource::AccountAccess::{OwnMail, SendOnly, Tenant};
    use sasl::api_key::{AccountTag, ApiKey, RANDOM_BYTES};

    let hash = ApiKey::generate(AccountTag::new("shop", "ann"), [7; RANDOM_BYTES]).to_hash();
    for (access, level) in [(Tenant, 6), (OwnMail, 7), (SendOnly, 7)] {
        let spec = SubmissionAccountSpec {
            senders: vec!["shop.example".into()],
            api_key_hashes: Some(vec![hash.to_string()]),
            service_account_name: Some("web".into()),
            access,
            ..Default::default()
        };
        let id = ResourceId {
            namespace: "shop",
            name: "ann",
            generation: 0,
        };
        let document = encode_submission_account(id, &spec, &AccountSecret::default()).unwrap();
        assert_eq!(document.requirement.unwrap().feature_level, level);
        let body = resource::document::AccountBody::decode(&*document.body).unwrap();
        let is_hidden = [body.api_keys.is_empty(), body.service_account.is_empty()];
        assert_eq!(is_hidden, [access != Tenant; 2]);

        let mut store = ConfigDocumentStore::default();
        assert_eq!(store.apply_changes([(document.key, document.body)], []), []);
        let catalog = store.build_catalog(&Catalog::default());
        let by_token = catalog.account_by_service_account("shop", "web").unwrap();
        let by_key = &catalog.api_key_logins(hash.account())[0];
        assert_eq!([by_token.access(), by_key.access()], [access; 2]);
    }
}
