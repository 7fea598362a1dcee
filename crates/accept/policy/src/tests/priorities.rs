//! Tests for who may raise a message's priority.

use super::*;

/// Returns the effective priority of a message from shop.example to these domains.
fn granted(catalog: &Catalog, client: &Client, requested: i8, to: &[&str]) -> i8 {
    let admit = |to: &&str| rcpt(catalog, client, Some("shop.example"), to).unwrap();
    let admissions: Vec<Admission> = to.iter().map(admit).collect();
    priority(requested, &admissions)
}

#[test]
fn a_submitter_raises_the_priority_only_among_its_own_tenants_mail() {
    let catalog = with_account("right", "");
    for client in [from(Some("10.0.0.1")), logged_in(&catalog)] {
        for (requested, to, expected) in [
            (9, &["else.example", "shop.example"][..], 9),
            (9, &["bank.example"][..], 0),
            (1, &["else.example", "bank.example"][..], 0),
            (1, &["bank.example", "else.example"][..], 0),
            (-3, &["else.example", "bank.example"][..], -3),
        ] {
            let got = granted(&catalog, &client, requested, to);
            assert_eq!(got, expected, "{requested} to {to:?}");
        }
    }
}

#[test]
fn a_stranger_can_only_lower_the_priority() {
    let (catalog, stranger) = (catalog(), from(Some("192.0.2.1")));
    assert_eq!(granted(&catalog, &stranger, 1, &["shop.example"]), 0);
    assert_eq!(granted(&catalog, &stranger, -9, &["shop.example"]), -9);
}
