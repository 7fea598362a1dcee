//! DKIM key lifecycle. A key signs only after its record is published, can be rotated, and stops
//! signing when its record is removed or it is revoked.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use harness::wait::hang_timeout;
use serde_json::json;

use crate::administrator;
use crate::dkim::{Knot, SigningTestDomain, with_fast_clock};
use crate::relay::Relay;

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn dkim_key_activates_rotates_and_fails_with_its_record() {
    with_fast_clock("signed", |domain, server| {
        let relay = domain.relay;
        domain.delete_old_keys()?;
        domain.apply_relay_domain(&json!({"mode": "Managed"}))?;
        let records = domain.wait_for_records(2)?;
        ensure!(
            domain.send_and_verify("anna")?.is_empty(),
            "signed before the record was seen"
        );

        let start = Instant::now();
        domain.publish_txt_records(server, &records);
        let first = domain.wait_for_selectors("both keys sign", |active| active.len() == 2)?;
        eprintln!(
            "{first:?} sign {:?} after they were published",
            start.elapsed()
        );
        ensure!(
            domain.send_and_verify("bert")? == first,
            "others sign than the status says"
        );

        relay.kubectl(&["annotate", "relaydomain/signed", "postroad.dev/rotate=once"])?;
        let records = domain.wait_for_records(4)?;
        ensure!(
            domain.send_and_verify("carl")? == first,
            "new keys sign before their records were seen"
        );
        domain.publish_txt_records(server, &records);
        let second = domain.wait_for_selectors("the next keys sign", |active| {
            active.len() == 2 && active.is_disjoint(&first)
        })?;
        ensure!(
            domain.send_and_verify("dora")? == second,
            "others sign than the status says"
        );

        let gone = second.first().cloned().context("two sign")?;
        let others: Vec<(String, String)> = records
            .into_iter()
            .filter(|(name, _)| !name.starts_with(&format!("{gone}.")))
            .collect();
        domain.publish_txt_records(server, &others);
        let left =
            domain.wait_for_selectors("one key is left", |active| !active.contains(&gone))?;
        ensure!(
            left.len() == 1 && left.is_subset(&second),
            "{left:?} of {second:?}"
        );
        let key = format!("dkimkey/signed-{gone}");
        let seen = "{.status.phase} {.status.conditions[?(@.type=='RecordSeen')].status}";
        let seen = relay.get_jsonpath(&key, seen)?;
        ensure!(seen == "Failed False", "{key}: {seen}");
        let events = relay.kubectl(&["get", "events"])?;
        ensure!(events.contains("RecordGone"), "no event says it:\n{events}");
        ensure!(
            domain.send_and_verify("emil")? == left,
            "the key without a record still signs"
        );

        let last = left.first().context("one is left")?;
        revoke_dkim_key(relay, last)?;
        domain.wait_for_selectors("none signs", BTreeSet::is_empty)?;
        ensure!(
            domain.send_and_verify("fred")?.is_empty(),
            "the revoked key still signs"
        );
        check_mail_waits_for_key(domain, server, last)?;
        relay
            .kubectl(&["delete", "relaydomain", "signed"])
            .map(drop)
    });
}

fn revoke_dkim_key(relay: &Relay<'_>, selector: &str) -> Result<()> {
    let key = format!("dkimkey/signed-{selector}");
    let patch = |revoked: bool| {
        let patch = json!({"spec": {"revoked": revoked}}).to_string();
        relay.kubectl(&["patch", &key, "--type=merge", "-p", &patch])
    };
    patch(true)?;
    ensure!(patch(false).is_err(), "the revocation was taken back");
    Ok(())
}

/// Checks that with `onMissingKey: Defer`, mail waits until the record of the revoked key's
/// successor is published.
fn check_mail_waits_for_key(
    domain: &SigningTestDomain<'_>,
    server: &mut Knot,
    revoked: &str,
) -> Result<()> {
    let relay = domain.relay;
    let patch = json!({"spec": {"outbound": {"dkim": {"onMissingKey": "Defer"}}}}).to_string();
    relay.kubectl(&["patch", "relaydomain/signed", "--type=merge", "-p", &patch])?;
    let seen = "{.metadata.generation} {.status.conditions[?(@.type=='Programmed')].observedGeneration} \
                {.status.conditions[?(@.type=='Programmed')].status}";
    relay.poll_until_ok(
        "every node knows that mail must wait",
        hang_timeout(),
        || {
            let seen = relay.get_jsonpath("relaydomain/signed", seen)?;
            let words: Vec<&str> = seen.split(' ').collect();
            ensure!(
                words.len() == 3 && words[0] == words[1] && words[2] == "True",
                "{seen}"
            );
            Ok(())
        },
    )?;
    domain.send_message_to("gina")?;
    relay.poll_until_ok(
        "the message waits, and says for what",
        hang_timeout(),
        || {
            let list = administrator::run_admin_command(relay, &["queue", "list"])?;
            ensure!(
                list.contains("signed.test") && list.to_lowercase().contains("key"),
                "{list}"
            );
            Ok(())
        },
    )?;
    // Expect five DKIM records: the two original keys (they still verify mail in transit), the
    // failed key (it may recover), and the successors of the failed and the revoked key.
    let records = domain.wait_for_records(5)?;
    domain.publish_txt_records(server, &records);
    domain.wait_for_selectors("another key signs", |active| {
        !active.is_empty() && !active.contains(revoked)
    })?;
    administrator::run_admin_command(relay, &["queue", "retry", "--all", "--yes"])?;
    ensure!(
        !domain.verify_last_message("gina", 1)?.is_empty(),
        "it went unsigned"
    );
    Ok(())
}
