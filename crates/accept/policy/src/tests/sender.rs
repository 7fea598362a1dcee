//! Default domains and the sender map.

use super::*;

/// Returns a catalog from `(namespace, spec)` pairs of RelayDomains.
pub(super) fn domains(all: &[(&str, &str)]) -> Catalog {
    let document = |(number, (tenant, spec)): (usize, &(&str, &str))| {
        format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
             metadata: {{name: d{number}, namespace: {tenant}}}\nspec: {{{spec}}}\n---\n"
        )
    };
    let text = all.iter().enumerate().map(document).collect();
    resource::compile_files_to_catalog(vec![("t.yaml".into(), text)]).expect("good documents")
}

#[test]
fn the_default_domain_is_declared_or_follows_from_what_the_client_may_send() {
    let catalog = domains(&[
        (
            "a",
            "domain: one.example, outbound: {networks: [10.1.0.0/16, 10.2.0.0/16, 10.3.0.0/16]}",
        ),
        (
            "a",
            "domain: two.example, outbound: {networks: [10.2.0.0/16]}",
        ),
        (
            "a",
            "domain: chosen.example, outbound: {networks: [10.3.0.0/16], defaultDomain: true}",
        ),
        (
            "a",
            "domain: '*.hosts.example', outbound: {networks: [10.1.0.0/16, 10.4.0.0/16]}",
        ),
    ]);
    for (address, sender, expected) in [
        ("10.3.0.1", "", Some("chosen.example")),
        ("10.3.0.1", "x@one.example", Some("chosen.example")),
        ("10.2.0.1", "x@two.example", Some("two.example")),
        ("10.2.0.1", "", None),
        ("10.1.0.1", "", Some("one.example")),
        ("10.4.0.1", "", Some("mx.hosts.example")),
        ("192.0.2.1", "x@one.example", None),
    ] {
        let (client, sender) = (
            anonymous_client_at(Some(address)),
            parse_return_path(sender),
        );
        let found = default_domain(&catalog, &client, sender.mailbox(), "mx.hosts.example");
        assert_eq!(
            found.as_ref().map(|it| it.as_str()),
            expected,
            "{address} {sender}"
        );
    }
}

#[test]
fn a_sender_is_rewritten_once_and_only_to_what_the_client_may_send_as() {
    let catalog = domains(&[
        (
            "a",
            "domain: shop.example, outbound: {networks: [10.0.0.0/8], senderMap: [\
             {from: root, to: ops@shop.example}, {from: ops, to: boss@shop.example}, \
             {from: shown, to: ops@shop.example, in: Header}, {from: far, to: '@far.example'}]}",
        ),
        (
            "a",
            "domain: far.example, outbound: {networks: [10.1.0.0/16]}",
        ),
        (
            "b",
            "domain: bank.example, outbound: {networks: [10.0.0.0/8, 172.16.0.0/16]}",
        ),
    ]);
    for (address, sender, expected) in [
        ("10.1.0.1", "Root@shop.example", Ok("ops@shop.example")),
        ("10.1.0.1", "shown@shop.example", Ok("")),
        ("10.1.0.1", "far@shop.example", Ok("far@far.example")),
        ("10.2.0.1", "far@shop.example", Err(553)),
        ("172.16.0.1", "root@shop.example", Ok("")),
        ("192.0.2.1", "root@shop.example", Ok("")),
        ("10.1.0.1", "", Ok("")),
    ] {
        let client = anonymous_client_at(Some(address));
        let found = rewrite_sender(&catalog, &client, &parse_return_path(sender));
        let found = found.map(|it| it.as_ref().map(String::from).unwrap_or_default());
        assert_eq!(
            found.as_deref().map_err(|it| it.reply.code),
            expected,
            "{address} {sender}"
        );
    }
    let (client, bank) = (anonymous_client_at(Some("10.1.0.1")), "x@bank.example");
    let bank = Mailbox::parse(bank, false).unwrap();
    assert!(may_send_as(&catalog, &client, "b", &bank));
    assert!(!may_send_as(&catalog, &client, "a", &bank));
}

#[test]
fn null_sender_mail_from_a_shared_network_has_no_tenant_to_rewrite_for() {
    let catalog = domains(&[
        (
            "a",
            "domain: shop.example, outbound: {networks: [10.0.0.0/8]}",
        ),
        (
            "b",
            "domain: bank.example, outbound: {networks: [10.1.0.0/16]}",
        ),
    ]);
    let tenant = |address| {
        let client = anonymous_client_at(Some(address));
        let submitter = rewriting_submitter(&catalog, &client, None).unwrap();
        submitter.map(|it| it.tenant)
    };
    assert_eq!(tenant("10.2.0.1").as_deref(), Some("a"));
    assert_eq!(tenant("10.1.0.1"), None);
}

#[test]
fn a_tenant_cannot_take_mail_with_a_default_domain_for_anothers_network() {
    let catalog = domains(&[
        (
            "a",
            "domain: shop.example, outbound: {networks: [10.0.0.0/8]}",
        ),
        (
            "b",
            "domain: bank.example, outbound: {networks: [10.1.0.0/16], defaultDomain: true}",
        ),
    ]);
    for (address, sender, expected) in [
        ("10.1.0.1", "x@shop.example", Some("shop.example")),
        ("10.1.0.1", "x@bank.example", Some("bank.example")),
        ("10.1.0.1", "x@else.example", None),
        ("10.1.0.1", "", None),
        ("10.2.0.1", "", Some("shop.example")),
    ] {
        let (client, sender) = (
            anonymous_client_at(Some(address)),
            parse_return_path(sender),
        );
        let found = default_domain(&catalog, &client, sender.mailbox(), "relay.test");
        let found = found.as_ref().map(|it| it.as_str());
        assert_eq!(found, expected, "{address} {sender}");
    }
}
