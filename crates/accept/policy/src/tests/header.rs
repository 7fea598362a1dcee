//! Tests for the rewriting of submitted mail's header.

use message::limits::{HEADER_BYTES_MAX, RECEIVED_FIELDS_MAX};

use super::*;

const SHOP: &str = "app@shop.example";
const ON_BEHALF: &str = "senders: [app@shop.example], sendOnBehalf: true";
const REJECTED: &str = "550 5.7.1 From header address rejected: ";

/// Returns a catalog in which `outbound` extends shop.example, and `account` is Ann's spec. Both
/// tenants permit 10.0.0.0/8.
fn catalog(outbound: &str, account: &str) -> Catalog {
    let verifier = ScramVerifier::from_password("secret", [1; sasl::SALT_BYTES]);
    let text = format!(
        "apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {{name: shop, namespace: team-a}}
spec: {{domain: shop.example, outbound: {{networks: [10.0.0.0/8], {outbound}}}}}
---
apiVersion: postroad.dev/v1alpha1
kind: SubmissionAccount
metadata: {{name: ann, namespace: team-a}}
spec: {{verifiers: ['{verifier}'], {account}}}
"
    );
    // The bank is declared separately, as if later, so that validation cannot see a conflict.
    let bank = "apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: bank, namespace: team-b}
spec: {domain: bank.example, outbound: {networks: [10.0.0.0/8]}}
";
    let compile = |text| resource::compile_dir(vec![("t.yaml".into(), text)]).unwrap();
    let (mut compiled, bank) = (compile(text), compile(bank.into()));
    compiled.documents.extend(bank.documents);
    compiled.to_catalog()
}

/// Does what the edge does, and returns the header or the reply. `|` stands for a line break.
fn submit(catalog: &Catalog, client: &ClientContext, sender: &str, header: &str) -> String {
    let block = format!("{header}||").replace('|', "\r\n");
    let input = HeaderRewriteInput {
        sender: &parse_return_path(sender),
        hostname: "relay.test",
        block: block.as_bytes(),
    };
    let checked = rewrite_header(catalog, client, input).and_then(|rewritten| {
        let block = rewritten.block.unwrap_or_else(|| input.block.to_vec());
        let authors = AuthorAddresses::from_header(&block);
        check_authors(catalog, client, authors.as_ref())?;
        Ok(String::from_utf8(block).unwrap().replace("\r\n", "|"))
    });
    checked.map_or_else(
        |refusal| refusal.reply().to_string(),
        |block| block.strip_suffix("||").unwrap().to_owned(),
    )
}

fn network() -> ClientContext {
    anonymous_client_at(Some("10.1.2.3"))
}

#[track_caller]
fn assert_rejected(answer: &str, reason: &str) {
    let is_expected = answer.starts_with(REJECTED) && answer.contains(reason);
    assert!(is_expected, "{answer}");
}

#[test]
fn addresses_without_a_domain_are_completed() {
    let catalog = catalog("", "senders: [shop.example]");
    // `%` marks where the domain goes.
    for header in [
        "From: root% (Cron Daemon)|To: root%,|\tann%, bob@else.example|Subject: root",
        "From: Shop, Inc. <root%>|Sender: www-data%|Reply-To: < help% >",
        "From: root%|Cc: root%, Ann <ann%>, team: Eve <eve%>;|Resent-To: Root%",
        "From: acme, inc <a@shop.example>|To: Doe, John <j@else.example>",
        "From: a@shop.example|To: undisclosed-recipients:;|Cc: \"Ann\", two words, =?utf-8?q?a?=",
        "DKIM-Signature: h=from:to; b=x|From: a@shop.example|To: root|Cc: root%",
    ] {
        for client in [network(), logged_in_client(&catalog)] {
            let answer = submit(&catalog, &client, SHOP, &header.replace('%', ""));
            assert_eq!(answer, header.replace('%', "@shop.example"));
        }
    }
    let unpermitted = submit(&catalog, &network(), "a@far.example", "From: root");
    assert_eq!(unpermitted, "From: root");
}

#[test]
fn completion_gives_an_account_no_other_address() {
    let catalog = catalog("", "senders: [app@shop.example]");
    let submit = |header| submit(&catalog, &logged_in_client(&catalog), SHOP, header);
    assert_rejected(&submit("From: ceo"), "may not send as ceo@shop.example");
    let php = "From: app@shop.example|Sender: www-data";
    assert_eq!(submit(php), php);
}

#[test]
fn completion_cannot_outgrow_the_header_limit() {
    let catalog = catalog("", "senders: [shop.example]");
    let header = format!("From: a|To: {}", "a,".repeat(HEADER_BYTES_MAX / 4));
    let answer = submit(&catalog, &network(), SHOP, &header);
    assert!(answer.starts_with("552 5.3.4 "), "{}", &answer[..80]);
}

#[test]
fn the_sender_map_changes_only_the_senders_addresses() {
    let map = "senderMap: [{from: root, to: ops@shop.example}, {from: ops, to: x@shop.example}, \
               {from: app, to: x@shop.example, in: Envelope}]";
    let catalog = catalog(map, "senders: [shop.example]");
    let given = "From: root (Cron)|Sender: app@shop.example|Reply-To: R <ROOT@shop.example>, \
                 root@else.example|To: root";
    let mapped = "From: ops@shop.example (Cron)|Sender: app@shop.example|Reply-To: R \
                  <ops@shop.example>, root@else.example|To: root@shop.example";
    assert_eq!(submit(&catalog, &network(), SHOP, given), mapped);
    let header = "From: root@shop.example";
    let other_tenant = submit(&catalog, &network(), "a@bank.example", header);
    assert_eq!(other_tenant, header);
}

#[test]
fn an_account_needs_permission_before_and_after_rewriting() {
    let map = "senderMap: [{from: '*', to: ops@shop.example, in: Header}]";
    let rule = "headers: [{action: Replace, name: From, value: ops@shop.example}]";
    for outbound in [map, rule] {
        let answer = |senders: &str| {
            let catalog = catalog(outbound, &format!("senders: [{senders}]"));
            submit(&catalog, &logged_in_client(&catalog), SHOP, "From: root")
        };
        assert_eq!(answer("shop.example"), "From: ops@shop.example");
        assert_rejected(&answer("ops@shop.example"), "root@shop.example");
        assert_rejected(&answer("root@shop.example"), "ops@shop.example");
    }
}

#[test]
fn no_map_or_rule_writes_another_tenants_domain() {
    for outbound in [
        "senderMap: [{from: '*', to: ceo@bank.example}]",
        "headers: [{action: Replace, name: From, value: ceo@eu.bank.example}]",
        "headers: [{action: Replace, name: sender, value: ceo@eu.bank.example}]",
        "headers: [{action: Replace, name: From, value: 'ceo@bank.example <a@shop.example>'}]",
    ] {
        let catalog = catalog(outbound, ON_BEHALF);
        for client in [network(), logged_in_client(&catalog)] {
            let answer = submit(&catalog, &client, SHOP, "From: app@shop.example");
            assert_rejected(&answer, "namespace");
        }
    }
}

#[test]
fn header_rules_apply_in_order() {
    let rules = "headers: [
      {action: Add, name: X-Env, value: prod},
      {action: Remove, name: X-Mailer, contains: php},
      {action: Remove, name: 'X-Spam-*'},
      {action: Replace, name: X-Team, value: ops},
      {action: Replace, name: X-Zone, value: eu, contains: local},
      {action: Replace, name: X-Env, value: live, contains: prod}]";
    let catalog = catalog(&rules.replace('\n', ""), ON_BEHALF);
    let given = "X-Team: a|X-Env: own|X-Mailer: a|\tPHP 8|X-Mailer: mutt|x-spam-flag: no|\
                 From: app@shop.example|x-team: b";
    let expected = "X-Team: ops|X-Env: own|X-Mailer: mutt|From: app@shop.example|X-Env: live";
    for sender in [SHOP, ""] {
        assert_eq!(submit(&catalog, &network(), sender, given), expected);
    }
    let added = submit(&catalog, &network(), SHOP, "From: app@shop.example");
    assert_eq!(added, "From: app@shop.example|X-Env: live|X-Team: ops");
    assert_eq!(submit(&catalog, &network(), "a@bank.example", given), given);
}

#[test]
fn a_loop_ends_although_received_fields_are_removed() {
    for outbound in [
        "hideClient: true",
        "headers: [{action: Remove, name: Received}]",
    ] {
        let catalog = catalog(outbound, ON_BEHALF);
        let mut header = "From: app@shop.example".to_owned();
        let pass = |header: &str| {
            let header = format!("Received: a|Received: b|{header}");
            submit(&catalog, &network(), SHOP, &header)
        };
        for passes in 1..=RECEIVED_FIELDS_MAX / 2 {
            header = pass(&header);
            let hops = 2 * passes;
            assert_eq!(header, format!("From: {SHOP}|X-Postroad-Hops: {hops}"));
        }
        assert!(pass(&header).starts_with("554 5.4.6 "));
    }
}

#[test]
fn sending_on_behalf_needs_a_foreign_author_and_an_own_sender() {
    let catalog = catalog("", ON_BEHALF);
    let answer = |sender, header| submit(&catalog, &logged_in_client(&catalog), sender, header);
    let marked = "From: bob@else.example|Sender: <app@shop.example>|\
                  X-Postroad-On-Behalf-Of: else.example";
    for header in [
        "From: bob@else.example",
        "From: bob@else.example|Sender: www-data",
        marked,
    ] {
        assert_eq!(answer(SHOP, header), marked);
    }
    let own = "From: app@shop.example";
    assert_eq!(answer(SHOP, own), own);
    assert_rejected(&answer("", "From: bob@else.example"), "needs a Sender");
    for header in [
        "From: ceo@bank.example|Sender: app@shop.example",
        "From: ceo@eu.bank.example",
        "From: ceo@shop.example",
        "From: bob@else.example, ceo@bank.example",
        "From: bob@else.example|Sender: ceo@bank.example",
        "From: bob@else.example|Sender: eve@else.example",
    ] {
        assert_rejected(&answer(SHOP, header), "may not send as");
    }
    let catalog = self::catalog("", "senders: [app@shop.example]");
    let answer = submit(&catalog, &logged_in_client(&catalog), SHOP, marked);
    assert_rejected(&answer, "may not send as bob@else.example");
}

#[test]
fn a_client_cannot_mark_its_own_mail_as_sent_on_behalf() {
    let header = "From: ceo@bank.example|Sender: app@shop.example";
    let marked = format!("{header}|x-postroad-on-behalf-of: bank.example");
    assert_eq!(
        submit(&catalog("", ON_BEHALF), &network(), SHOP, &marked),
        header
    );
}
