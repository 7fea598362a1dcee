//! Tests for who may raise a message's priority.

use super::*;

/// Returns the effective priority of a message from shop.example to these domains.
fn granted_priority(catalog: &Catalog, client: &ClientContext, requested: i8, to: &[&str]) -> i8 {
    let admit = |to: &&str| evaluate_first_rcpt(catalog, client, Some("shop.example"), to).unwrap();
    let admissions: Vec<RecipientAdmission> = to.iter().map(admit).collect();
    effective_priority(requested, &admissions)
}

#[test]
fn submitter_can_raise_priority_only_for_own_tenant() {
    let catalog = catalog_with_account("right", "");
    for client in [
        anonymous_client_at(Some("10.0.0.1")),
        logged_in_client(&catalog),
    ] {
        for (requested, to, expected) in [
            (9, &["else.example", "shop.example"][..], 9),
            (9, &["bank.example"][..], 0),
            (1, &["else.example", "bank.example"][..], 0),
            (1, &["bank.example", "else.example"][..], 0),
            (-3, &["else.example", "bank.example"][..], -3),
        ] {
            let got = granted_priority(&catalog, &client, requested, to);
            assert_eq!(got, expected, "{requested} to {to:?}");
        }
    }
}

#[test]
fn untrusted_client_can_only_lower_priority() {
    let (catalog, stranger) = (two_tenant_catalog(), anonymous_client_at(Some("192.0.2.1")));
    assert_eq!(
        granted_priority(&catalog, &stranger, 1, &["shop.example"]),
        0
    );
    assert_eq!(
        granted_priority(&catalog, &stranger, -9, &["shop.example"]),
        -9
    );
}
