//! Tests each phase transition, then a domain's whole key lifecycle with random faults.

use proptest::prelude::*;
use resource::{DkimMode, ImportedKey};

use super::*;

const DAY_SECONDS: i64 = 24 * 60 * 60;

fn timestamp_from_seconds(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("in range")
}

fn key_in_phase(phase: KeyPhase) -> Key {
    Key {
        algorithm: DkimAlgorithm::RSA2048,
        selector: "pr20260101a".into(),
        imported: false,
        created: timestamp_from_seconds(0),
        rotation: None,
        revoked: false,
        readable: true,
        record: DnsRecordStatus::Present,
        absent_since: None,
        ttl: 300,
        acknowledged: true,
        state: KeyState {
            phase,
            ..KeyState::NEW
        },
    }
}

fn desired_keys(dkim: &DkimSpec) -> DesiredKeys<'_> {
    DesiredKeys {
        dkim: Some(dkim),
        rotate: None,
        clock_divisor: 1,
    }
}

fn phase_after_transition(next: KeyTransition) -> Option<KeyPhase> {
    match next {
        KeyTransition::State(state) => Some(state.phase),
        KeyTransition::Gone => None,
    }
}

/// Returns the next phase of a domain's only key at time `now`.
fn next_phase(key: &Key, now: i64) -> Option<KeyPhase> {
    let dkim = DkimSpec::default();
    phase_after_transition(
        next_key_states(
            &desired_keys(&dkim),
            std::slice::from_ref(key),
            timestamp_from_seconds(now),
        )[0],
    )
}

#[test]
fn key_stays_pending_until_its_record_is_seen() {
    for (record, expected) in [
        (DnsRecordStatus::Absent, KeyPhase::Pending),
        (DnsRecordStatus::Unknown, KeyPhase::Pending),
        (DnsRecordStatus::Present, KeyPhase::Published),
    ] {
        let key = Key {
            record,
            ..key_in_phase(KeyPhase::Pending)
        };
        assert_eq!(next_phase(&key, 1), Some(expected), "{record:?}");
    }
    let unreadable = Key {
        readable: false,
        ..key_in_phase(KeyPhase::Pending)
    };
    assert_eq!(next_phase(&unreadable, 1), Some(KeyPhase::Pending));
}

#[test]
fn key_activates_after_propagation_delay_and_node_acks() {
    let mut seen = key_in_phase(KeyPhase::Published);
    seen.state.published_at = Some(timestamp_from_seconds(0));
    assert_eq!(next_phase(&seen, 3599), Some(KeyPhase::Published));
    assert_eq!(next_phase(&seen, 3600), Some(KeyPhase::Active));
    let slow = Key {
        ttl: 7200,
        ..seen.clone()
    };
    assert_eq!(next_phase(&slow, 14_399), Some(KeyPhase::Published));
    assert_eq!(next_phase(&slow, 14_400), Some(KeyPhase::Active));
    let unacknowledged = Key {
        acknowledged: false,
        ..seen.clone()
    };
    assert_eq!(
        next_phase(&unacknowledged, DAY_SECONDS),
        Some(KeyPhase::Published)
    );
    let unanswered = Key {
        record: DnsRecordStatus::Unknown,
        ..seen.clone()
    };
    assert_eq!(
        next_phase(&unanswered, DAY_SECONDS),
        Some(KeyPhase::Published)
    );
    let gone = Key {
        record: DnsRecordStatus::Absent,
        ..seen.clone()
    };
    assert_eq!(next_phase(&gone, DAY_SECONDS), Some(KeyPhase::Pending));
    let dkim = DkimSpec {
        mode: DkimMode::Imported,
        keys: vec![ImportedKey {
            selector: seen.selector.clone(),
            secret_name: "s".into(),
        }],
        ..DkimSpec::default()
    };
    let imported = Key {
        imported: true,
        ..seen
    };
    assert_eq!(
        phase_after_transition(
            next_key_states(&desired_keys(&dkim), &[imported], timestamp_from_seconds(1))[0]
        ),
        Some(KeyPhase::Active),
        "a record that was there before us needs no hold"
    );
}

#[test]
fn key_fails_without_record_and_recovers_with_it() {
    let mut seen = key_in_phase(KeyPhase::Active);
    seen.state.activated_at = Some(timestamp_from_seconds(0));
    seen.record = DnsRecordStatus::Absent;
    seen.absent_since = Some(timestamp_from_seconds(1000));
    assert_eq!(next_phase(&seen, 1000 + 3599), Some(KeyPhase::Active));
    assert_eq!(next_phase(&seen, 1000 + 3600), Some(KeyPhase::Failed));
    let unanswered = Key {
        record: DnsRecordStatus::Unknown,
        ..seen.clone()
    };
    assert_eq!(
        next_phase(&unanswered, DAY_SECONDS),
        Some(KeyPhase::Active),
        "no answer is no absence"
    );
    seen.state.phase = KeyPhase::Failed;
    assert_eq!(next_phase(&seen, DAY_SECONDS), Some(KeyPhase::Failed));
    seen.record = DnsRecordStatus::Present;
    assert_eq!(next_phase(&seen, DAY_SECONDS), Some(KeyPhase::Active));
}

#[test]
fn retiring_key_keeps_record_while_mail_is_in_transit() {
    let mut old = key_in_phase(KeyPhase::Active);
    old.state.activated_at = Some(timestamp_from_seconds(0));
    let mut new = Key {
        created: timestamp_from_seconds(100),
        selector: "pr20260601a".into(),
        ..key_in_phase(KeyPhase::Published)
    };
    new.state.published_at = Some(timestamp_from_seconds(0));
    let dkim = DkimSpec::default();
    let both = next_key_states(
        &desired_keys(&dkim),
        &[old.clone(), new.clone()],
        timestamp_from_seconds(DAY_SECONDS),
    );
    assert_eq!(
        phase_after_transition(both[0]),
        Some(KeyPhase::Active),
        "it signs until the other does"
    );
    assert_eq!(phase_after_transition(both[1]), Some(KeyPhase::Active));
    new.state.phase = KeyPhase::Active;
    let both = next_key_states(
        &desired_keys(&dkim),
        &[old.clone(), new],
        timestamp_from_seconds(DAY_SECONDS),
    );
    assert_eq!(phase_after_transition(both[0]), Some(KeyPhase::Retiring));

    old.state.phase = KeyPhase::Retiring;
    old.state.stopped_signing_at = Some(timestamp_from_seconds(0));
    assert_eq!(
        next_phase(&old, 14 * DAY_SECONDS - 1),
        Some(KeyPhase::Retiring)
    );
    assert_eq!(next_phase(&old, 14 * DAY_SECONDS), Some(KeyPhase::Retired));
    old.state.phase = KeyPhase::Retired;
    assert_eq!(
        next_phase(&old, 44 * DAY_SECONDS - 1),
        Some(KeyPhase::Retired)
    );
    assert_eq!(next_phase(&old, 44 * DAY_SECONDS), None);
}

#[test]
fn revoked_key_is_replaced_immediately() {
    let mut bad = key_in_phase(KeyPhase::Active);
    bad.state.activated_at = Some(timestamp_from_seconds(0));
    bad.revoked = true;
    let mut waiting = Key {
        created: timestamp_from_seconds(100),
        selector: "pr20260601a".into(),
        ..key_in_phase(KeyPhase::Published)
    };
    waiting.state.published_at = Some(timestamp_from_seconds(DAY_SECONDS));
    let dkim = DkimSpec::default();
    let both = next_key_states(
        &desired_keys(&dkim),
        &[bad.clone(), waiting.clone()],
        timestamp_from_seconds(DAY_SECONDS),
    );
    assert_eq!(phase_after_transition(both[0]), Some(KeyPhase::Revoked));
    bad.state.phase = KeyPhase::Revoked;
    bad.state.stopped_signing_at = Some(timestamp_from_seconds(DAY_SECONDS));
    let both = next_key_states(
        &desired_keys(&dkim),
        &[bad.clone(), waiting],
        timestamp_from_seconds(DAY_SECONDS + 1),
    );
    assert_eq!(
        phase_after_transition(both[1]),
        Some(KeyPhase::Active),
        "before its hold is over"
    );
    assert_eq!(
        next_phase(&bad, 31 * DAY_SECONDS - 1),
        Some(KeyPhase::Revoked)
    );
    assert_eq!(next_phase(&bad, 31 * DAY_SECONDS), None);
    assert_eq!(
        algorithms_to_generate(
            &desired_keys(&dkim),
            &[bad.clone()],
            timestamp_from_seconds(DAY_SECONDS)
        ),
        [DkimAlgorithm::RSA2048, DkimAlgorithm::Ed25519]
    );

    let dkim = DkimSpec {
        mode: DkimMode::Imported,
        keys: vec![ImportedKey {
            selector: bad.selector.clone(),
            secret_name: "s".into(),
        }],
        ..DkimSpec::default()
    };
    bad.imported = true;
    assert_eq!(
        phase_after_transition(
            next_key_states(
                &desired_keys(&dkim),
                &[bad],
                timestamp_from_seconds(400 * DAY_SECONDS)
            )[0]
        ),
        Some(KeyPhase::Revoked),
        "who is still named would come back as a good one"
    );
}

#[test]
fn successor_is_generated_once_when_due_or_requested() {
    let dkim = DkimSpec {
        algorithms: vec![DkimAlgorithm::RSA2048],
        ..DkimSpec::default()
    };
    let mut wish = desired_keys(&dkim);
    assert_eq!(
        algorithms_to_generate(&wish, &[], timestamp_from_seconds(0)),
        [DkimAlgorithm::RSA2048]
    );
    let mut first = key_in_phase(KeyPhase::Active);
    first.state.activated_at = Some(timestamp_from_seconds(0));
    let due = 180 * DAY_SECONDS - 2 * 3600;
    assert_eq!(
        super::successor_due_at(&wish, &first),
        Some(timestamp_from_seconds(due))
    );
    assert_eq!(
        algorithms_to_generate(&wish, &[first.clone()], timestamp_from_seconds(due - 1)),
        []
    );
    assert_eq!(
        algorithms_to_generate(&wish, &[first.clone()], timestamp_from_seconds(due)),
        [DkimAlgorithm::RSA2048]
    );
    let second = Key {
        created: timestamp_from_seconds(due),
        selector: "pr20260601a".into(),
        ..key_in_phase(KeyPhase::Pending)
    };
    assert_eq!(
        algorithms_to_generate(
            &wish,
            &[first.clone(), second.clone()],
            timestamp_from_seconds(due)
        ),
        []
    );

    wish.rotate = Some("now");
    assert_eq!(
        algorithms_to_generate(&wish, &[first.clone()], timestamp_from_seconds(1)),
        [DkimAlgorithm::RSA2048]
    );
    let second = Key {
        rotation: Some("now".into()),
        ..second
    };
    assert_eq!(
        algorithms_to_generate(&wish, &[first.clone(), second], timestamp_from_seconds(1)),
        []
    );
    wish.rotate = None;
    wish.clock_divisor = 86_400;
    assert_eq!(
        algorithms_to_generate(&wish, &[first], timestamp_from_seconds(180)),
        [DkimAlgorithm::RSA2048]
    );
}

#[test]
fn mode_change_keeps_signing_until_new_keys_are_active() {
    let mut made = key_in_phase(KeyPhase::Active);
    made.state.activated_at = Some(timestamp_from_seconds(0));
    let dkim = DkimSpec {
        mode: DkimMode::Imported,
        keys: vec![ImportedKey {
            selector: "own".into(),
            secret_name: "s".into(),
        }],
        ..DkimSpec::default()
    };
    let mut own = Key {
        imported: true,
        selector: "own".into(),
        ..key_in_phase(KeyPhase::Pending)
    };
    let both = next_key_states(
        &desired_keys(&dkim),
        &[made.clone(), own.clone()],
        timestamp_from_seconds(1),
    );
    assert_eq!(
        (
            phase_after_transition(both[0]),
            phase_after_transition(both[1])
        ),
        (Some(KeyPhase::Active), Some(KeyPhase::Published))
    );
    own.state.phase = KeyPhase::Active;
    let both = next_key_states(
        &desired_keys(&dkim),
        &[made.clone(), own],
        timestamp_from_seconds(1),
    );
    assert_eq!(phase_after_transition(both[0]), Some(KeyPhase::Retiring));
    let off = DkimSpec {
        mode: DkimMode::Off,
        ..DkimSpec::default()
    };
    assert_eq!(
        phase_after_transition(
            next_key_states(&desired_keys(&off), &[made], timestamp_from_seconds(1))[0]
        ),
        Some(KeyPhase::Retiring)
    );
}

/// An imported key must sign again when it is listed again, whether it was withdrawn for a day or a
/// year.
#[test]
fn withdrawn_imported_key_signs_again_when_relisted() {
    let dkim = DkimSpec {
        mode: DkimMode::Imported,
        keys: vec![ImportedKey {
            selector: "own".into(),
            secret_name: "s".into(),
        }],
        ..DkimSpec::default()
    };
    let managed = DkimSpec::default();
    let mut own = Key {
        imported: true,
        selector: "own".into(),
        ..key_in_phase(KeyPhase::Active)
    };
    own.state.activated_at = Some(timestamp_from_seconds(0));
    let once = |dkim: &DkimSpec, key: &Key, now: i64| match next_key_states(
        &desired_keys(dkim),
        std::slice::from_ref(key),
        timestamp_from_seconds(now),
    )[0]
    {
        KeyTransition::State(state) => state,
        KeyTransition::Gone => panic!("its object stays"),
    };
    own.state = once(
        &DkimSpec {
            mode: DkimMode::Off,
            ..managed.clone()
        },
        &own,
        DAY_SECONDS,
    );
    assert_eq!(own.state.phase, KeyPhase::Retiring);
    for (phase, now) in [
        (KeyPhase::Retiring, 2 * DAY_SECONDS),
        (KeyPhase::Retired, 20 * DAY_SECONDS),
    ] {
        let mut own = own.clone();
        own.state = once(&managed, &own, now);
        assert_eq!(own.state.phase, phase, "not while it is not named");
        let lost = Key {
            readable: false,
            ..own.clone()
        };
        assert_eq!(once(&dkim, &lost, now).phase, phase);
        let revoked = Key {
            revoked: true,
            ..own.clone()
        };
        assert_eq!(once(&dkim, &revoked, now).phase, KeyPhase::Revoked);
        let made = Key {
            imported: false,
            ..own.clone()
        };
        assert_eq!(once(&managed, &made, now).phase, phase);
        own.state = once(&dkim, &own, now);
        assert_eq!(own.state, KeyState::NEW);
        for next in [KeyPhase::Published, KeyPhase::Active] {
            own.state = once(&dkim, &own, now);
            assert_eq!(own.state.phase, next);
        }
    }
}

/// Random parameters for simulating a domain whose owner publishes records after some delay.
#[derive(Clone, Debug)]
struct RotationScenario {
    /// Seconds between two DNS checks.
    check_interval_seconds: i64,
    /// Seconds between generating a key and publishing its record.
    publish_delay_seconds: i64,
    /// Percentage of checks that get no response.
    no_response_percent: u32,
    /// Percentage of checks at which some nodes have not acknowledged the key.
    unacknowledged_percent: u32,
}

proptest! {
    #[test]
    fn rotation_never_interrupts_signing_or_removes_records_early(
        pause in 600_i64..20_000, delay in 0_i64..(3 * DAY_SECONDS),
        silent in 0_u32..60, slow in 0_u32..60, seed: u64,
    ) {
        let chance = RotationScenario {
            check_interval_seconds: pause,
            publish_delay_seconds: delay,
            no_response_percent: silent,
            unacknowledged_percent: slow,
        };
        let mut random = seed | 1;
        let mut roll = |percent: u32| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % 100 < u64::from(percent)
        };
        let dkim = DkimSpec {
            rotate_after_days: 30,
            ..DkimSpec::default()
        };
        let wish = desired_keys(&dkim);
        let mut keys: Vec<Key> = Vec::new();
        let mut signed = false;
        let mut last_signature: Vec<(String, Timestamp)> = Vec::new();
        let mut retired = 0;
        let mut now = 0;
        while now < 250 * DAY_SECONDS {
            let time = timestamp_from_seconds(now);
            for algorithm in algorithms_to_generate(&wish, &keys, time) {
                let selector = resource::dkim::selector(
                    "pr",
                    &(now / DAY_SECONDS).to_string(),
                    algorithm,
                    |name| keys.iter().any(|key| key.selector == name),
                );
                keys.push(Key {
                    algorithm,
                    selector,
                    created: time,
                    ..key_in_phase(KeyPhase::Pending)
                });
            }
            for key in &mut keys {
                let published = now >= key.created.as_second() + chance.publish_delay_seconds;
                key.record = if roll(chance.no_response_percent) {
                    DnsRecordStatus::Unknown
                } else if published {
                    DnsRecordStatus::Present
                } else {
                    DnsRecordStatus::Absent
                };
                key.acknowledged = !roll(chance.unacknowledged_percent);
            }
            let before = keys.clone();
            let next = next_key_states(&wish, &keys, time);
            let mut after = Vec::new();
            for (key, next) in keys.into_iter().zip(next) {
                match next {
                    KeyTransition::State(state) => {
                        if state.phase == KeyPhase::Active && key.state.phase != KeyPhase::Active {
                            prop_assert_eq!(key.record, DnsRecordStatus::Present);
                            prop_assert!(key.acknowledged);
                            prop_assert!(
                                elapsed_since(key.state.published_at.expect("it was"), time)
                                    >= PROPAGATION_DELAY_MIN
                            );
                        }
                        after.push(Key { state, ..key });
                    }
                    KeyTransition::Gone => {
                        let last = last_signature
                            .iter()
                            .find(|(selector, _)| *selector == key.selector);
                        let quiet = last.map(|(_, last)| elapsed_since(*last, time));
                        prop_assert!(
                            quiet.is_none_or(|quiet| quiet >= from_days(14 + 30)),
                            "{} went after {quiet:?}",
                            key.selector
                        );
                        retired += 1;
                    }
                }
            }
            keys = after;
            for key in keys
                .iter()
                .filter(|key| key.state.phase == KeyPhase::Active)
            {
                last_signature.retain(|(selector, _)| *selector != key.selector);
                last_signature.push((key.selector.clone(), time));
            }
            for algorithm in [DkimAlgorithm::RSA2048, DkimAlgorithm::Ed25519] {
                let of_kind = |keys: &[Key]| {
                    keys.iter()
                        .filter(|key| {
                            key.algorithm == algorithm && key.state.phase == KeyPhase::Active
                        })
                        .count()
                };
                let signing = of_kind(&keys);
                prop_assert!(
                    of_kind(&before) == 0 || signing > 0,
                    "nobody signs any more at {now}"
                );
                prop_assert!(signing <= 2, "{signing} sign at once");
                signed |= signing > 0;
            }
            now += chance.check_interval_seconds;
        }
        prop_assert!(signed && retired >= 2, "{retired} keys came to their end");
    }
}
