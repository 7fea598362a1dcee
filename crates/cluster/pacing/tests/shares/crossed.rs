//! Tests mail subject to several limits at once. Nodes respond instantly and always have idle
//! connections.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pacing::Allocator;
use proto::v1;

fn per_second_limit(key: &str, per_second: u32) -> v1::SharedLimit {
    v1::SharedLimit {
        key: key.into(),
        per_second,
        ..Default::default()
    }
}

/// Returns the number of message permits that each site (one next hop on a node) gets in 20
/// seconds. Each site is given as its limits, one tenant and that tenant's limit.
#[expect(clippy::disallowed_methods, reason = "an Instant has no other origin")]
fn count_permits_per_next_hop(
    sites: &[(Vec<v1::SharedLimit>, &str, Option<v1::SharedLimit>)],
) -> Vec<u32> {
    let start = Instant::now();
    let mut allocator = Allocator::new(false, start);
    let (mut all, mut used) = (vec![0; sites.len()], BTreeMap::new());
    for ms in 1..20_000 {
        let now = start + Duration::from_millis(ms);
        // Stagger the start of each next hop's demand, so that their rate limits allow messages at
        // different times.
        let begun = (0..).zip(sites).filter(|(site, _)| ms > site * 37);
        let demands = begun.map(|(site, (limits, tenant, limit))| v1::SiteDemand {
            site,
            limits: limits.clone(),
            open: 1,
            wanted: 1,
            idle: 1,
            flows: vec![v1::FlowDemand {
                tenant: (*tenant).into(),
                limit: limit.clone(),
                waiting: 100,
                arrived_ms: all[site as usize].into(),
                used: used.remove(&site).unwrap_or(0),
                metered: true,
                ..Default::default()
            }],
            ..Default::default()
        });
        let report = v1::ShareReport {
            sequence: ms,
            sites: demands.collect(),
            ..Default::default()
        };
        allocator.handle_demand_report(1, report, now);
        let answers = allocator.run(true, now).answers;
        for share in answers.into_iter().flat_map(|(_, answer)| answer.sites) {
            let count = share.permits.iter().map(|permits| permits.count).sum();
            all[share.site as usize] += count;
            used.insert(share.site, count);
        }
    }
    all
}

#[test]
fn mail_under_two_saturated_limits_is_not_starved() {
    let (gmail, shop) = (
        per_second_limit("provider gmail", 10),
        per_second_limit("tenant shop", 10),
    );
    let got = count_permits_per_next_hop(&[
        (vec![gmail.clone()], "news", None),
        (vec![], "shop", Some(shop.clone())),
        (vec![gmail], "shop", Some(shop)),
    ]);
    assert!(got.iter().all(|permits| *permits >= 40), "{got:?}");
    assert!(got[0] + got[2] <= 200 && got[1] + got[2] <= 200, "{got:?}");
}

#[test]
fn multi_provider_campaign_shares_the_pool_fairly() {
    let pool = per_second_limit("pool out", 20);
    let at = |provider: &str| {
        (
            vec![per_second_limit(provider, 10), pool.clone()],
            "news",
            None,
        )
    };
    let got = count_permits_per_next_hop(&[
        at("a"),
        at("b"),
        at("c"),
        (vec![pool.clone()], "shop", None),
    ]);
    assert!((170..=210).contains(&got[3]), "{got:?}");
}
