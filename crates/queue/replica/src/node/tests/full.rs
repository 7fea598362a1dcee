//! Tests of a Raft group with full disks.

use super::*;

fn cluster_with_full_disks(full: &[u64]) -> TestCluster {
    let mut cluster = TestCluster::with_three_replicas();
    cluster.tick(12);
    assert_eq!(cluster.leader_index(), Some(0));
    for k in 0..3 {
        for &peer in full {
            cluster.handle_and_run(k, GroupInput::PeerFull { peer, full: true });
        }
    }
    cluster
}

fn last_log_index(cluster: &TestCluster, k: usize) -> u64 {
    cluster.groups[k].status().last
}

#[test]
fn replication_pauses_for_one_full_follower_not_two() {
    let mut cluster = cluster_with_full_disks(&[3]);
    let before = last_log_index(&cluster, 2);
    for ticket in 1..=5 {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 10)]));
        cluster.tick(2);
    }
    assert_eq!(last_log_index(&cluster, 1), before + 5);
    assert_eq!(
        last_log_index(&cluster, 2),
        before,
        "the others can do without it"
    );

    // With both followers full, entries must still replicate so that space can be freed.
    cluster.handle_and_run(
        0,
        GroupInput::PeerFull {
            peer: 2,
            full: true,
        },
    );
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(6, 10)]));
    cluster.tick(10);
    assert_eq!(
        (last_log_index(&cluster, 1), last_log_index(&cluster, 2)),
        (before + 6, before + 6)
    );
    assert_eq!(cluster.groups[0].status().committed, before + 6);
}

#[test]
fn a_leader_with_a_full_disk_hands_over_to_one_with_room() {
    let mut cluster = cluster_with_full_disks(&[1, 2]);
    cluster.tick(40);
    assert_eq!(
        cluster.leader_index(),
        Some(0),
        "with two full there is nobody who could do better"
    );
    for k in 0..3 {
        cluster.handle_and_run(
            k,
            GroupInput::PeerFull {
                peer: 2,
                full: false,
            },
        );
        cluster.handle_and_run(
            k,
            GroupInput::PeerFull {
                peer: 3,
                full: true,
            },
        );
        cluster.handle_and_run(
            k,
            GroupInput::PeerFull {
                peer: 1,
                full: false,
            },
        );
        cluster.handle_and_run(
            k,
            GroupInput::PeerFull {
                peer: 3,
                full: false,
            },
        );
        cluster.handle_and_run(
            k,
            GroupInput::PeerFull {
                peer: 1,
                full: true,
            },
        );
    }
    cluster.tick(40);
    assert!(
        matches!(cluster.leader_index(), Some(1 | 2)),
        "{:?}",
        cluster.leader_index()
    );
}

#[test]
fn hung_disk_timer_restarts_when_space_returns() {
    let mut cluster = cluster_with_full_disks(&[2]);
    cluster.hung_disk = Some(1);
    cluster.handle_and_run(
        0,
        GroupInput::PeerFull {
            peer: 2,
            full: false,
        },
    );
    cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(1, 10)]));
    cluster.tick(700);
    let died = |event: &(usize, GroupAction)| matches!(event, (1, GroupAction::Abort { .. }));
    assert!(!cluster.events.iter().any(died), "it waits for room");
    cluster.handle_and_run(
        1,
        GroupInput::PeerFull {
            peer: 2,
            full: false,
        },
    );
    cluster.tick(500);
    assert!(
        !cluster.events.iter().any(died),
        "it has its 30 s from now on"
    );
    cluster.tick(200);
    assert!(cluster.events.iter().any(died));
}

#[test]
fn stuck_full_follower_does_not_block_truncation() {
    let mut cluster = cluster_with_full_disks(&[3]);
    for ticket in 1..=5 {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, 10)]));
    }
    let truncate = |cluster: &mut TestCluster| {
        let upto = cluster.groups[0].status().committed;
        for index in 1..=upto {
            cluster.handle_and_run(0, GroupInput::Applied { index });
        }
        let over_budget = true;
        cluster.handle_and_run(0, GroupInput::Truncate { upto, over_budget });
        cluster.groups[0].status().first > upto
    };
    assert!(
        !truncate(&mut cluster),
        "the log keeps what the third lacks"
    );
    cluster.tick(300);
    assert!(
        !truncate(&mut cluster),
        "our disk has room, so it is kept on"
    );
    // Fill the leader's disk too, but not that of peer 2. Peer 3, whose disk is full, still gets no
    // appends and must not block log truncation.
    cluster.handle_and_run(
        0,
        GroupInput::PeerFull {
            peer: 1,
            full: true,
        },
    );
    cluster.dropping_inbound = Some(2);
    truncate(&mut cluster);
    cluster.tick(250);
    assert!(truncate(&mut cluster));
    let status = cluster.groups[0].status();
    let left = |peer| {
        status
            .peers
            .iter()
            .any(|p| p.peer == peer && p.needs_snapshot)
    };
    assert!(left(3) && !left(2));
}

/// A bounce is stored in the log entry that records the delivery failure, so that entry has data.
/// Followers must not treat the entry as new mail, or it cannot use a reserved log segment and the
/// group stalls on full disks.
#[test]
fn followers_treat_settle_with_bounce_as_urgent() {
    let config = |peer| GroupConfig {
        carries_mail: |context| context.first() == Some(&b'm'),
        ..config(peer, &[1, 2, 3])
    };
    let mut cluster = TestCluster::new((1..=3).map(|peer| group(config(peer), 1 << 20)).collect());
    cluster.tick(12);
    let entry = |ticket, context: &'static [u8], urgent| Proposal {
        context: Bytes::from_static(context),
        urgent,
        ..proposal(ticket, 100)
    };
    for (context, urgent) in [(&b"mail"[..], false), (&b"settle"[..], true)] {
        cluster.written.clear();
        cluster.handle_and_run(0, GroupInput::Propose(vec![entry(1, context, urgent)]));
        cluster.written.sort_unstable();
        cluster.written.dedup();
        assert_eq!(cluster.written, [(0, urgent), (1, urgent), (2, urgent)]);
    }
}

/// A follower with a slow disk must not run out of memory, as happened in systems whose limits
/// counted messages instead of bytes (cockroach#90314, etcd#14624, nats#7233, tikv#12247). All
/// groups of a node share one cache budget, and entries that are not yet on disk cannot be evicted.
#[test]
fn follower_with_hung_disk_has_bounded_memory() {
    const CACHE_LIMIT_BYTES: usize = 1 << 20;
    const ENTRY_BYTES: usize = 128 << 10;
    let budgets: Vec<_> = (0..3)
        .map(|_| CacheBudget::new(CACHE_LIMIT_BYTES))
        .collect();
    let groups = (1..=3).zip(&budgets).map(|(peer, budget)| {
        let log = GroupLog::new(budget.clone());
        RaftGroup::new(config(peer, &[1, 2, 3]), log, HardState::default(), 0).unwrap()
    });
    let mut cluster = TestCluster::new(groups.collect());
    cluster.tick(12);
    cluster.hung_disk = Some(1);
    for ticket in 1..=200 {
        cluster.handle_and_run(0, GroupInput::Propose(vec![proposal(ticket, ENTRY_BYTES)]));
        cluster.tick(1);
        let used = budgets[1].used_bytes();
        assert!(
            used <= 2 * CACHE_LIMIT_BYTES + 2 * ENTRY_BYTES,
            "{used} octets after {ticket}"
        );
    }
    assert!(cluster.is_proposal_committed(200), "the others go on");
    assert!(
        budgets[1].used_bytes() > CACHE_LIMIT_BYTES,
        "the bound was reached"
    );
}
