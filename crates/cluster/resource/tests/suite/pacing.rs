//! Tests for the outbound rate and connection limit settings of mailbox providers, tenants, pools
//! and smart hosts.

use prost::Message;
use resource::document::{
    ClusterBody, MANUAL_PAUSES_DOCUMENT_KEY, MailboxProviderBody, PacingBody, ReplyRuleBody,
    is_queue_internal,
};
use resource::pacing::{PacingConfig, ReplyAction, SharedLimits, TenantPacing};
use resource::{
    Catalog, CompiledResources, ConfigDocumentStore, DeliveryPoolSpec, DocumentKey, DocumentKind,
    RelayClusterSpec, Route, compile_dir,
};
use serde_json::json;

fn compile_resource(kind: &str, spec: &str) -> Result<CompiledResources, String> {
    let text = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: one}}\nspec: {spec}\n"
    );
    compile_dir(vec![("a.yaml".into(), text)]).map_err(|error| error.to_string())
}

/// Compiles a RelayCluster's `spec.pacing` and returns the resulting pacing, or the errors.
pub(crate) fn compile_pacing_spec(pacing: &str) -> Result<PacingConfig, String> {
    let compiled = compile_resource("RelayCluster", &format!("{{pacing: {pacing}}}"))?;
    Ok(PacingConfig::clone(
        compiled.to_catalog().rate_limit_settings(),
    ))
}

fn shared_limits(connections: u32, per_second: u32, per_hour: u32) -> SharedLimits {
    SharedLimits {
        connections,
        per_second,
        per_hour,
    }
}

fn provider_name_for_mx_host<'a>(pacing: &'a PacingConfig, host: &str) -> Option<&'a str> {
    pacing
        .provider_for_host(host)
        .map(|provider| &*provider.name)
}

#[test]
fn built_in_providers_apply_without_a_relay_cluster() {
    let catalog = Catalog::default();
    let pacing = catalog.rate_limit_settings();
    assert_eq!(
        provider_name_for_mx_host(pacing, "aspmx.l.google.com"),
        Some("gmail")
    );
    for provider in pacing.providers() {
        assert!(!provider.limits_declared, "{}", provider.name);
        for suffix in &provider.mx {
            assert_eq!(
                pacing.provider_for_host(&format!("mx1.{suffix}")),
                Some(provider)
            );
        }
    }
    assert!(!pacing.reply_rules().is_empty());
    assert!(pacing.reply_rules().iter().all(|rule| rule.built_in));
    assert_eq!(pacing.tenants().count(), 0);
}

#[test]
fn a_host_belongs_to_the_longest_suffix_at_a_label_boundary() {
    let pacing = compile_pacing_spec(
        "{providers: [{name: wide, mx: ['*.Host.Example.', .Bücher.example, host.example]}, {name: narrow, mx: [eu.host.example]}]}",
    )
    .unwrap();
    for (host, expected) in [
        ("host.example", Some("wide")),
        ("a.b.host.example", Some("wide")),
        ("mx.xn--bcher-kva.example", Some("wide")),
        ("mx.eu.host.example", Some("narrow")),
        ("mx.neu.host.example", Some("wide")),
        ("ghost.example", None),
        ("host.example.net", None),
        ("", None),
    ] {
        assert_eq!(provider_name_for_mx_host(&pacing, host), expected, "{host}");
    }
    let wide = pacing.provider("wide").unwrap();
    assert_eq!(wide.mx.len(), 2);
    assert!(wide.matches_mx_host("mx.eu.host.example") && !wide.matches_mx_host("ghost.example"));
    assert!(wide.limits.is_none() && !wide.limits_declared);
}

#[test]
fn written_fields_replace_those_of_a_built_in_provider() {
    let built_in = PacingConfig::default();
    let known = built_in.provider("gmail").unwrap();
    let gmail = |fields: &str| {
        let pacing =
            compile_pacing_spec(&format!("{{providers: [{{name: gmail, {fields}}}]}}")).unwrap();
        pacing
            .provider_for_host("aspmx.l.google.com")
            .unwrap()
            .clone()
    };
    let slower = gmail("limits: {messagesPerSecond: 7}");
    let expected = SharedLimits {
        per_second: 7,
        ..known.limits
    };
    assert_eq!((slower.limits, &slower.mx), (expected, &known.mx));
    assert!(slower.limits_declared);
    let free = gmail("limits: {connections: 0, messagesPerSecond: 0, messagesPerHour: 0}");
    assert!(free.limits.is_none() && !known.limits.is_none());
    let short = gmail("messages_per_connection: '3'");
    assert_eq!(short.messages_per_connection, Some(3));
    assert_eq!((short.limits, short.limits_declared), (known.limits, false));
}

#[test]
fn mx_suffix_removed_from_built_in_provider_can_be_reused() {
    let pacing = compile_pacing_spec(
        "{providers: [{name: own, mx: [google.com]}, {name: gmail, mx: [g.example]}]}",
    )
    .unwrap();
    assert_eq!(
        provider_name_for_mx_host(&pacing, "aspmx.l.google.com"),
        Some("own")
    );
    assert_eq!(
        provider_name_for_mx_host(&pacing, "mx.g.example"),
        Some("gmail")
    );
}

#[test]
fn a_tenant_has_weight_one_and_no_limit_unless_declared() {
    let pacing = compile_pacing_spec(
        "{tenants: [{name: shop, weight: 3, limits: {connections: 10, messagesPerSecond: 50, messagesPerHour: 100000}}, {name: club}]}",
    )
    .unwrap();
    let shop = pacing.settings_for_tenant("shop");
    assert_eq!(
        (shop.weight, shop.limits),
        (3, shared_limits(10, 50, 100_000))
    );
    let usual = TenantPacing {
        weight: 1,
        limits: shared_limits(0, 0, 0),
    };
    assert_eq!(
        [
            pacing.settings_for_tenant("club"),
            pacing.settings_for_tenant("bank")
        ],
        [usual; 2]
    );
}

#[test]
fn pacing_errors_name_the_field_and_suggest_a_fix() {
    for (pacing, expected) in [
        (
            "{providers: [{name: gmial}]}",
            "providers[0].mx: `gmial` is not a built-in provider, so mx is required",
        ),
        (
            "{providers: [{name: gmail}, {name: gmail}]}",
            "providers[1].name: duplicate name `gmail`",
        ),
        (
            "{providers: [{name: A b, mx: [a.example]}]}",
            "providers[0].name: invalid name `A b`: expected a DNS label",
        ),
        (
            "{providers: [{name: a, mx: ['mx*.example']}]}",
            "providers[0].mx[0]: invalid MX suffix `mx*.example`",
        ),
        (
            "{providers: [{name: a, mx: [a.example]}, {name: b, mx: [.A.example]}]}",
            "providers[1].mx: MX suffix a.example already belongs to provider a;",
        ),
        (
            "{providers: [{name: google, mx: [google.com]}]}",
            "providers[0].mx: MX suffix google.com already belongs to provider gmail; use `name: gmail`",
        ),
        (
            "{providers: [{name: gmail, messagesPerConnection: 0}]}",
            "providers[0].messagesPerConnection: 0 is out of range",
        ),
        (
            "{providers: [{name: gmail, limits: {messagesPerSecond: 1000001}}]}",
            "providers[0].limits.messagesPerSecond: 1000001 is out of range",
        ),
        (
            "{tenants: [{name: a, weight: 0}]}",
            "tenants[0].weight: 0 is out of range: expected 1 to 1000",
        ),
        (
            "{tenants: [{name: a}, {name: a}]}",
            "tenants[1].name: duplicate name `a`",
        ),
        (
            "{replies: [{name: a, action: SlowDown}, {name: a, action: SlowDown}]}",
            "replies[1].name: duplicate name `a`",
        ),
    ] {
        let error_text = compile_pacing_spec(pacing).expect_err(pacing);
        assert!(
            error_text.contains(&format!("spec.pacing.{expected}")),
            "{error_text}"
        );
    }
}

#[test]
fn lists_and_the_document_are_bounded() {
    let tenants = |count: usize, width: usize| {
        let all = (0..count).map(|n| format!("{{name: t{n:0width$}}}"));
        let all: Vec<String> = all.collect();
        compile_pacing_spec(&format!("{{tenants: [{}]}}", all.join(", ")))
    };
    assert_eq!(tenants(512, 20).unwrap().tenants().count(), 512);
    let error_text = tenants(513, 20).unwrap_err();
    assert!(
        error_text.contains("too many entries: 513 (maximum 512)"),
        "{error_text}"
    );
    let error_text = tenants(512, 62).unwrap_err();
    assert!(
        error_text.contains("bytes when encoded (maximum 32768)"),
        "{error_text}"
    );
}

#[test]
fn pool_name_and_limits_load_from_file_or_queue() {
    let spec = "{poolLimits: {connections: 100, messagesPerSecond: 0, messagesPerHour: 50000}}";
    let compiled = compile_resource("DeliveryPool", spec).unwrap();
    let expected = ("one", shared_limits(100, 0, 50_000));
    assert_eq!(compiled.to_catalog().pool_name_and_limits(), expected);
    // On Kubernetes, a node reads its DeliveryPool from a file and all other config from the queue.
    // Check both sources.
    let mut documents = ConfigDocumentStore::default();
    let with_file = documents.build_catalog(&compiled.to_catalog());
    assert_eq!(with_file.pool_name_and_limits(), expected);
    let without = documents.build_catalog(&Catalog::default());
    assert_eq!(
        without.pool_name_and_limits(),
        ("default", shared_limits(0, 0, 0))
    );
    let applied = compiled.pool_documents.iter();
    let rejected =
        documents.apply_changes(applied.map(|one| (one.key.clone(), one.body.clone())), []);
    assert!(rejected.is_empty(), "{rejected:?}");
    let from_queue = documents.build_catalog(&Catalog::default());
    assert_eq!(from_queue.pool_name_and_limits(), expected);

    let error_text =
        compile_resource("DeliveryPool", "{poolLimits: {connections: 1000001}}").unwrap_err();
    assert!(
        error_text.contains("spec.poolLimits.connections: "),
        "{error_text}"
    );
}

#[test]
fn smart_host_supports_per_second_and_per_hour_limits() {
    let domain = |limits: &str| {
        let host = format!("{{host: a.test, limits: {limits}}}");
        let spec = format!("{{domain: a.example, outbound: {{smartHosts: [{host}]}}}}");
        compile_resource("RelayDomain", &spec)
    };
    for (written, expected) in [
        (
            "{messagesPerSecond: 14, messagesPerHour: 900}",
            (Some(14), Some(900)),
        ),
        ("{messagesPerSecond: 0, messagesPerHour: 0}", (None, None)),
    ] {
        let catalog = domain(written).unwrap().to_catalog();
        let route = catalog.route_for_sender("else.test", 0, "default", Some("a.example"));
        let Route::SmartHosts(hosts) = route else {
            panic!("mail goes to the smart host");
        };
        let own = hosts[0].limits;
        assert_eq!((own.messages_per_second, own.messages_per_hour), expected);
    }
    let error_text = domain("{messagesPerSecond: 1000001}").unwrap_err();
    assert!(
        error_text.contains("limits.messagesPerSecond: "),
        "{error_text}"
    );
}

/// Unset pacing fields must not be serialized. Otherwise an upgrade would change the config
/// documents and the pods' config files, and older versions would reject those files.
#[test]
fn absent_fields_are_not_serialized() {
    for spec in ["{}", "{pacing: {providers: [], builtInReplies: Enabled}}"] {
        let compiled = compile_resource("RelayCluster", spec).unwrap();
        // The expected protobuf body holds only the `retry` defaults: 300 s, 14,400 s, 120 h and 4
        // h.
        let expected: [u8; 12] = [18, 10, 8, 172, 2, 16, 192, 112, 24, 120, 32, 4];
        assert_eq!(compiled.documents[0].body[..], expected[..], "{spec}");
    }
    assert_eq!(json!(RelayClusterSpec::default()).get("pacing"), None);
    let host = json!({"host": "a.test", "limits": {"connections": 3}});
    let written = json!({"egress": {"smartHost": host}, "poolLimits": {"connections": 9}});
    let pool: DeliveryPoolSpec = serde_json::from_value(written).unwrap();
    assert_eq!(json!(pool)["poolLimits"], json!({"connections": 9}));
    let older = json!(resource::delivery_pool_for_release(
        &pool,
        resource::Release::One
    ));
    assert_eq!(older.get("poolLimits"), None);
    assert_eq!(older["egress"]["smartHost"]["limits"], host["limits"]);
}

#[test]
fn unknown_providers_and_actions_are_tolerated() {
    let provider = |name: &str, mx: &[&str]| MailboxProviderBody {
        name: name.into(),
        mx: mx.iter().map(ToString::to_string).collect(),
        ..MailboxProviderBody::default()
    };
    let rule = ReplyRuleBody {
        name: "later".into(),
        action: 99,
        ..ReplyRuleBody::default()
    };
    let body = ClusterBody {
        pacing: Some(PacingBody {
            providers: vec![provider("unknown", &[]), provider("a", &["google.com"])],
            replies: vec![rule],
            ..PacingBody::default()
        }),
        ..ClusterBody::default()
    };
    let key = DocumentKey::new(DocumentKind::RelayCluster, "mail", "postroad");
    let mut documents = ConfigDocumentStore::default();
    let encoded = bytes::Bytes::from(body.encode_to_vec());
    let rejected = documents.apply_changes([(key, encoded)], []);
    assert!(rejected.is_empty(), "{rejected:?}");
    let catalog = documents.build_catalog(&Catalog::default());
    let pacing = catalog.rate_limit_settings();
    assert_eq!(
        provider_name_for_mx_host(pacing, "aspmx.l.google.com"),
        Some("a")
    );
    let action = pacing
        .matching_reply_rule(None, 550, None, "")
        .map(|rule| rule.action);
    assert_eq!(action, Some(ReplyAction::RetryLater));
}

#[test]
fn manual_pauses_key_is_queue_internal() {
    assert!(is_queue_internal(MANUAL_PAUSES_DOCUMENT_KEY));
    assert!(!is_queue_internal("RelayCluster/postroad/manual"));
}

#[test]
fn entries_that_can_match_no_mail_get_a_warning() {
    let warned = |pacing: &str, smart_hosts: &str| {
        let text = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: c}}\n\
             spec: {{access: {{networks: [10.0.0.0/8]}}, pacing: {{{pacing}}}}}\n---\n\
             apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: d}}\n\
             spec: {{domain: a.example, outbound: {{networks: [10.0.0.0/8], dkim: {{mode: 'Off'}}, \
             smartHosts: [{smart_hosts}]}}}}\n"
        );
        let compiled = compile_dir(vec![("a.yaml".into(), text)]).unwrap();
        let warnings: Vec<String> = compiled.warnings.iter().map(ToString::to_string).collect();
        warnings.join("\n")
    };
    let gmail = "providers: [{name: gmail, limits: {connections: 1}}]";
    let rule = "replies: [{name: a, provider: gmail, action: SlowDown}]";
    let wide = "{name: wide, codes: [4xx], text: [busy], action: SlowDown}";
    let narrow = "{name: narrow, codes: [421], text: [too busy], action: RetryLater}";
    let shadowed = format!("replies: [{wide}, {narrow}]");
    let ordered = format!("replies: [{narrow}, {wide}]");
    let partial = "{host: s.example, recipientDomains: [b.example]}";
    for (pacing, smart_hosts, field) in [
        ("tenants: [{name: default}]", "", ""),
        ("tenants: [{name: defualt}]", "", "tenants[0].name"),
        (gmail, "", ""),
        (gmail, partial, ""),
        (gmail, "{host: s.example}", "providers[0]"),
        (rule, "{host: s.example}", "replies[0].provider"),
        (ordered.as_str(), "", ""),
        (shadowed.as_str(), "", "replies[1]"),
    ] {
        let text = warned(pacing, smart_hosts);
        assert_eq!(text.is_empty(), field.is_empty(), "{pacing}: {text}");
        assert!(text.contains(field), "{pacing}: {text}");
    }
}

#[test]
fn send_ahead_exceptions_match_names_and_addresses() {
    let entries = "['MX.Old.Example.', '*.slow.example', 192.0.2.7, '[2001:DB8::7]']";
    let pacing = compile_pacing_spec(&format!("{{sendAheadExceptions: {entries}}}")).unwrap();
    for (host, address, is_allowed) in [
        ("mx.old.example", "192.0.2.1", false),
        ("a.mx.old.example.", "192.0.2.1", false),
        ("in.slow.example", "192.0.2.1", false),
        ("any.example", "192.0.2.7", false),
        ("any.example", "2001:db8::7", false),
        ("old.example", "192.0.2.1", true),
        ("notslow.example", "192.0.2.1", true),
    ] {
        let found = pacing.allows_sending_ahead(host, address.parse().unwrap());
        assert_eq!(found, is_allowed, "{host} {address}");
    }
    let all = compile_pacing_spec("{sendAheadExceptions: ['*']}").unwrap();
    assert!(!all.allows_sending_ahead("any.example", [192, 0, 2, 1].into()));
    let error = compile_pacing_spec("{sendAheadExceptions: ['mx.example:25']}").unwrap_err();
    assert!(error.contains("sendAheadExceptions[0]"), "{error}");
}
