//! Tests of a Raft group with full disks.

use super::*;

fn room_with_full(full: &[u64]) -> TestCluster {
    let mut room = TestCluster::of_three();
    room.tick(12);
    assert_eq!(room.leader(), Some(0));
    for k in 0..3 {
        for &peer in full {
            room.handle(k, Input::PeerFull { peer, full: true });
        }
    }
    room
}

fn last_of(room: &TestCluster, k: usize) -> u64 {
    room.groups[k].status().last
}

#[test]
fn replication_pauses_for_one_full_follower_not_two() {
    let mut room = room_with_full(&[3]);
    let before = last_of(&room, 2);
    for ticket in 1..=5 {
        room.handle(0, Input::Propose(vec![proposal(ticket, 10)]));
        room.tick(2);
    }
    assert_eq!(last_of(&room, 1), before + 5);
    assert_eq!(last_of(&room, 2), before, "the others can do without it");

    // With both followers full, entries must still replicate so that space can be freed.
    room.handle(
        0,
        Input::PeerFull {
            peer: 2,
            full: true,
        },
    );
    room.handle(0, Input::Propose(vec![proposal(6, 10)]));
    room.tick(10);
    assert_eq!(
        (last_of(&room, 1), last_of(&room, 2)),
        (before + 6, before + 6)
    );
    assert_eq!(room.groups[0].status().committed, before + 6);
}

#[test]
fn a_leader_with_a_full_disk_hands_over_to_one_with_room() {
    let mut room = room_with_full(&[1, 2]);
    room.tick(40);
    assert_eq!(
        room.leader(),
        Some(0),
        "with two full there is nobody who could do better"
    );
    for k in 0..3 {
        room.handle(
            k,
            Input::PeerFull {
                peer: 2,
                full: false,
            },
        );
        room.handle(
            k,
            Input::PeerFull {
                peer: 3,
                full: true,
            },
        );
        room.handle(
            k,
            Input::PeerFull {
                peer: 1,
                full: false,
            },
        );
        room.handle(
            k,
            Input::PeerFull {
                peer: 3,
                full: false,
            },
        );
        room.handle(
            k,
            Input::PeerFull {
                peer: 1,
                full: true,
            },
        );
    }
    room.tick(40);
    assert!(matches!(room.leader(), Some(1 | 2)), "{:?}", room.leader());
}

#[test]
fn hung_disk_timer_restarts_when_space_returns() {
    let mut room = room_with_full(&[2]);
    room.hung = Some(1);
    room.handle(
        0,
        Input::PeerFull {
            peer: 2,
            full: false,
        },
    );
    room.handle(0, Input::Propose(vec![proposal(1, 10)]));
    room.tick(700);
    let died = |event: &(usize, Action)| matches!(event, (1, Action::Abort { .. }));
    assert!(!room.events.iter().any(died), "it waits for room");
    room.handle(
        1,
        Input::PeerFull {
            peer: 2,
            full: false,
        },
    );
    room.tick(500);
    assert!(!room.events.iter().any(died), "it has its 30 s from now on");
    room.tick(200);
    assert!(room.events.iter().any(died));
}

#[test]
fn stuck_full_follower_does_not_block_truncation() {
    let mut room = room_with_full(&[3]);
    for ticket in 1..=5 {
        room.handle(0, Input::Propose(vec![proposal(ticket, 10)]));
    }
    let truncate = |room: &mut TestCluster| {
        let upto = room.groups[0].status().committed;
        for index in 1..=upto {
            room.handle(0, Input::Applied { index });
        }
        let over_budget = true;
        room.handle(0, Input::Truncate { upto, over_budget });
        room.groups[0].status().first > upto
    };
    assert!(!truncate(&mut room), "the log keeps what the third lacks");
    room.tick(300);
    assert!(!truncate(&mut room), "our disk has room, so it is kept on");
    // Now the leader is full too, but peer 2 is not. Peer 3 still gets no appends and must not
    // block truncation.
    room.handle(
        0,
        Input::PeerFull {
            peer: 1,
            full: true,
        },
    );
    room.dropping_inbound = Some(2);
    truncate(&mut room);
    room.tick(250);
    assert!(truncate(&mut room));
    let status = room.groups[0].status();
    let left = |peer| {
        status
            .peers
            .iter()
            .any(|p| p.peer == peer && p.needs_snapshot)
    };
    assert!(left(3) && !left(2));
}

/// A bounce is stored in its settle entry, which therefore has data. Followers must not treat it as
/// new mail, or it cannot use a reserved segment and the group stalls on full disks.
#[test]
fn followers_treat_settle_with_bounce_as_urgent() {
    let config = |peer| GroupConfig {
        carries_mail: |context| context.first() == Some(&b'm'),
        ..config(peer, &[1, 2, 3])
    };
    let mut room = TestCluster::new((1..=3).map(|peer| group(config(peer), 1 << 20)).collect());
    room.tick(12);
    let entry = |ticket, context: &'static [u8], urgent| Proposal {
        context: Bytes::from_static(context),
        urgent,
        ..proposal(ticket, 100)
    };
    for (context, urgent) in [(&b"mail"[..], false), (&b"settle"[..], true)] {
        room.written.clear();
        room.handle(0, Input::Propose(vec![entry(1, context, urgent)]));
        room.written.sort_unstable();
        room.written.dedup();
        assert_eq!(room.written, [(0, urgent), (1, urgent), (2, urgent)]);
    }
}

/// cockroach#90314, etcd#14624, nats#7233, tikv#12247: limits counted messages, and a follower with
/// a slow disk ran out of memory. All groups of a node share one budget, and what is not on disk
/// yet cannot be evicted.
#[test]
fn trap_7_follower_with_hung_disk_has_bounded_memory() {
    const LIMIT: usize = 1 << 20;
    const ENTRY_BYTES: usize = 128 << 10;
    let budgets: Vec<_> = (0..3).map(|_| CacheBudget::new(LIMIT)).collect();
    let groups = (1..=3).zip(&budgets).map(|(peer, budget)| {
        let log = GroupLog::new(budget.clone());
        Group::new(config(peer, &[1, 2, 3]), log, HardState::default(), 0).unwrap()
    });
    let mut room = TestCluster::new(groups.collect());
    room.tick(12);
    room.hung = Some(1);
    for ticket in 1..=200 {
        room.handle(0, Input::Propose(vec![proposal(ticket, ENTRY_BYTES)]));
        room.tick(1);
        let used = budgets[1].used();
        assert!(
            used <= 2 * LIMIT + 2 * ENTRY_BYTES,
            "{used} octets after {ticket}"
        );
    }
    assert!(room.committed(200), "the others go on");
    assert!(budgets[1].used() > LIMIT, "the bound was reached");
}
