//! Tests for deriving routes from DNS responses.

use super::*;
use rand::SeedableRng;

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn mx_answer(list: &[(u16, &str)]) -> MxAnswer {
    MxAnswer::from_records(
        list.iter()
            .map(|(preference, host)| (*preference, host.to_string())),
    )
}

fn is_own_address(address: IpAddr) -> bool {
    address == ip("192.0.2.99")
}

fn eligible_host_names(answer: MxAnswer) -> Result<Vec<String>, (bool, &'static str)> {
    let mut random = rand::rngs::SmallRng::seed_from_u64(7);
    select_eligible_mx_hosts("d.example", answer, &["us.example".into()], &mut random)
        .map(|found| {
            found
                .eligible_hosts
                .into_iter()
                .map(|host| host.host)
                .collect()
        })
        .map_err(|no| (no.permanent, no.enhanced))
}

#[test]
fn mx_response_maps_to_hosts_or_error() {
    let ok = |list: &[&str]| Ok(list.iter().map(|name| name.to_string()).collect());
    let table = [
        (mx_answer(&[(20, "b"), (10, "a")]), ok(&["a", "b"])),
        (MxAnswer::NoMx, ok(&["d.example"])),
        (MxAnswer::Null, Err((true, "5.1.10"))),
        (MxAnswer::NoDomain, Err((true, "5.1.2"))),
        (MxAnswer::TempFail("SERVFAIL".into()), Err((false, "4.4.3"))),
        // This relay is a backup MX, so only the preferred host remains.
        (
            mx_answer(&[(10, "a"), (20, "us.example"), (20, "c"), (30, "d")]),
            ok(&["a"]),
        ),
        // This relay is the primary MX, so the mail would loop.
        (
            mx_answer(&[(10, "us.example"), (20, "b")]),
            Err((true, "5.4.6")),
        ),
    ];
    for (answer, expected) in table {
        assert_eq!(eligible_host_names(answer.clone()), expected, "{answer:?}");
    }
}

#[test]
fn hops_keep_host_order_and_stop_at_own_address() {
    let host = |preference, name: &str| MxHost {
        preference,
        host: name.into(),
    };
    let found = |list: &[&str]| AddressAnswer::Found(list.iter().map(|text| ip(text)).collect());
    let backup = |list: Vec<(MxHost, AddressAnswer)>, backup| {
        route_from_mx_addresses("d.example", list, 25, backup, false, is_own_address)
            .map(|route| {
                let hops = route.hops.into_iter();
                hops.map(|hop| format!("{} {}", hop.host, hop.address))
                    .collect::<Vec<_>>()
            })
            .map_err(|no| (no.permanent, no.enhanced))
    };
    let route_for = |list| backup(list, false);
    assert_eq!(
        route_for(vec![
            (host(1, "a"), found(&["192.0.2.1", "2001:db8::1"])),
            (host(2, "b"), found(&["192.0.2.2"]))
        ]),
        Ok(vec![
            "a 192.0.2.1:25".into(),
            "a [2001:db8::1]:25".into(),
            "b 192.0.2.2:25".into()
        ])
    );
    assert_eq!(
        route_for(vec![
            (host(1, "a"), found(&["192.0.2.1"])),
            (host(2, "b"), found(&["192.0.2.99"])),
            (host(2, "c"), found(&["192.0.2.3"]))
        ]),
        Ok(vec!["a 192.0.2.1:25".into()]),
        "our own address ends the list"
    );
    assert_eq!(
        route_for(vec![(host(1, "b"), found(&["192.0.2.99"]))]),
        Err((true, "5.4.6"))
    );
    assert_eq!(
        route_for(vec![(host(1, "a"), AddressAnswer::NoDomain)]),
        Err((true, "5.4.4"))
    );
    let gone = || (host(1, "a"), AddressAnswer::NoAddress);
    assert_eq!(
        route_for(vec![gone(), (host(2, "b"), found(&["192.0.2.99"]))]),
        Err((false, "4.4.4")),
        "the backup waits, whatever becomes of the better ones"
    );
    assert_eq!(backup(vec![gone()], true), Err((false, "4.4.4")));
    let mixed = vec![
        (host(1, "a"), AddressAnswer::NoDomain),
        (host(2, "b"), AddressAnswer::TempFail("x".into())),
    ];
    assert_eq!(
        route_for(mixed),
        Err((false, "4.4.3")),
        "a lookup that failed is not an absence"
    );
}

/// Builds hosts in preference order with the given address counts. `None` is a failed lookup.
fn resolved_hosts(counts: &[Option<u8>]) -> Vec<(MxHost, AddressAnswer)> {
    let one = |(number, count): (u16, &Option<u8>)| {
        let host = MxHost {
            preference: number,
            host: format!("mx{number}"),
        };
        let answer = match count {
            Some(0) => AddressAnswer::NoAddress,
            Some(count) => {
                let ip = |last: u8| IpAddr::from([198, 51, 100, last]);
                AddressAnswer::Found((0..*count).map(ip).collect())
            }
            None => AddressAnswer::TempFail("SERVFAIL".into()),
        };
        (host, answer)
    };
    (0..).zip(counts).map(one).collect()
}

#[test]
fn route_spreads_addresses_and_tracks_completeness() {
    let route_for = |counts: &[Option<u8>], cut| {
        let route = route_from_mx_addresses(
            "d.example",
            resolved_hosts(counts),
            25,
            false,
            cut,
            is_own_address,
        );
        let per_host = |route: Route| {
            let of_host = |n: usize| {
                let name = format!("mx{n}");
                let hops = route.hops.iter();
                hops.filter(|hop| hop.host == name).count()
            };
            let each: Vec<_> = (0..counts.len()).map(of_host).collect();
            (each, route.is_complete)
        };
        route
            .map(per_host)
            .map_err(|no| (no.permanent, no.enhanced))
    };
    let many = Some(20);
    let nine = [1; 9].map(Some);
    /// Address count per host, whether the host list was truncated, expected hops per host, and
    /// whether the route is complete.
    type RouteTestCase<'a> = (&'a [Option<u8>], bool, &'a [usize], bool);
    let table: &[RouteTestCase<'_>] = &[
        (&[many], false, &[8], true),
        (&[many, Some(1)], false, &[4, 1], true),
        (&[many, many, many], false, &[2, 2, 2], true),
        (&[many, Some(0), many], false, &[4, 0, 4], true),
        (&[many; 5], false, &[2, 2, 2, 2, 0], false),
        (&nine, false, &[1, 1, 1, 1, 1, 1, 1, 1, 0], false),
        (&[many, None], false, &[8, 0], false),
        (&[Some(1)], true, &[1], false),
    ];
    for &(counts, cut, each, whole) in table {
        let expected = Ok((each.to_vec(), whole));
        assert_eq!(route_for(counts, cut), expected, "{counts:?}");
    }
    assert_eq!(route_for(&[Some(0)], false), Err((true, "5.4.4")));
    assert_eq!(
        route_for(&[Some(0)], true),
        Err((false, "4.4.4")),
        "of many"
    );
}

#[test]
fn an_mx_record_may_name_an_address() {
    for (host, expected) in [
        ("192.0.2.1", Some("192.0.2.1")),
        (r"\[192.0.2.1\]", Some("192.0.2.1")),
        (r"\[ipv6\:2001\:db8\:\:1\]", Some("2001:db8::1")),
        ("192.0.2.example", None),
        ("mx1", None),
    ] {
        assert_eq!(parse_mx_address(host), expected.map(ip), "{host}");
    }
}

#[test]
fn address_literals_are_parsed_and_checked_for_loops() {
    let to = |address: &str| {
        let hops = route_to_literal("[x]", ip(address), 25, is_own_address);
        hops.map(|route| route.hops.len()).map_err(|no| no.enhanced)
    };
    assert_eq!(to("192.0.2.1"), Ok(1));
    assert_eq!(to("192.0.2.99"), Err("5.4.6"));
    assert_eq!(parse_address_literal("[192.0.2.1]"), Some(ip("192.0.2.1")));
    assert_eq!(
        parse_address_literal("[ipv6:2001:db8::1]"),
        Some(ip("2001:db8::1"))
    );
    for not in [
        "192.0.2.1",
        "[2001:db8::1]",
        "[tag:text]",
        "example.com",
        "[]",
    ] {
        assert_eq!(parse_address_literal(not), None, "{not}");
    }
}
