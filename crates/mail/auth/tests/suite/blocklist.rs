//! Tests for healthy and malfunctioning DNS block lists.

use std::net::Ipv4Addr;

use auth::blocklist::{BlockList, Listing};
use dns::{Resolver, Scripted, reversed};

use crate::support::{SHOP_IP, ip};

const TEST_ENTRY: (&str, &str) = ("127.0.0.2", "127.0.0.2");

/// Checks `client` against a list of (address, answer or `silence`) entries.
async fn check(entries: &[(&str, &str)], answers: &[Ipv4Addr], client: &str) -> Listing {
    let mut zone = Scripted::new();
    for (address, answer) in entries {
        let name = format!("{}.bl.example", reversed(ip(address)));
        match *answer {
            "silence" => zone.set_failing(&name, true),
            _ => {
                zone = zone
                    .with_addresses(&name, &[ip(answer)])
                    .with_txt(&name, &["see\r\nthere"])
            }
        }
    }
    let list = BlockList::new("bl.example.", answers);
    list.check(&Resolver::scripted(zone), ip(client)).await
}

#[tokio::test]
async fn healthy_list_reports_matching_return_codes() {
    let answer = Ipv4Addr::new(127, 0, 0, 4);
    let text = Some("see??there".into());
    let listed = Listing::Listed { answer, text };
    let entries = [
        TEST_ENTRY,
        (SHOP_IP, "127.0.0.4"),
        ("2001:db8::1", "127.0.0.4"),
    ];
    assert_eq!(check(&entries, &[], SHOP_IP).await, listed);
    assert_eq!(check(&entries, &[answer], "::ffff:192.0.2.1").await, listed);
    assert_eq!(check(&entries, &[], "192.0.2.2").await, Listing::NotListed);
    let other = [Ipv4Addr::new(127, 0, 0, 3)];
    assert_eq!(check(&entries, &other, SHOP_IP).await, Listing::NotListed);
    // The list has no IPv6 test entry, so a match for an IPv6 client is treated as an accidental
    // hit on an IPv4 wildcard and ignored.
    assert_eq!(
        check(&entries, &[], "2001:db8::1").await,
        Listing::NotListed
    );
    let entries = [("::ffff:127.0.0.2", "127.0.0.2"), entries[2]];
    assert_eq!(check(&entries, &[], "2001:db8::1").await, listed);
}

#[tokio::test]
async fn list_failing_test_lookups_is_ignored() {
    let listed = (SHOP_IP, "127.0.0.2");
    for (entries, expected_reason) in [
        (&[listed][..], "does not list 127.0.0.2"),
        (
            &[TEST_ENTRY, listed, ("127.0.0.1", "127.0.0.2")],
            "lists 127.0.0.1",
        ),
        (
            &[("127.0.0.2", "127.255.255.254"), listed],
            "code 127.255.255.254",
        ),
        (&[TEST_ENTRY, (SHOP_IP, "127.0.0.1")], "code 127.0.0.1"),
        (
            &[TEST_ENTRY, (SHOP_IP, "203.0.113.80")],
            "code 203.0.113.80",
        ),
    ] {
        let listing = check(entries, &[], SHOP_IP).await;
        assert!(
            matches!(&listing, Listing::Broken(reason) if reason.contains(expected_reason)),
            "{listing:?}"
        );
    }
    for silent in ["127.0.0.1", "127.0.0.2", SHOP_IP] {
        let mut entries = vec![TEST_ENTRY, listed];
        entries.retain(|(address, _)| *address != silent);
        entries.push((silent, "silence"));
        let listing = check(&entries, &[], SHOP_IP).await;
        assert!(matches!(listing, Listing::Unknown(_)), "{listing:?}");
    }
}
