//! Scenarios for which DSNs a sender gets, and when.

use std::collections::BTreeMap;
use std::sync::Arc;

use message::{DsnNotifyFlags, MessageDsnParams, RecipientDsnParams, ReturnContent, Ulid};
use queue::{Command, MailOwner, MessageEnvelope, RecipientResult};

use super::shard::{
    DELAY_NOTIFICATION_AFTER_SECONDS, SAMPLE_BODY_TEXT, ShardFixture, result_for_reply_code,
    sample_envelope,
};

fn with_dsn_ret_parameter(mut facts: MessageEnvelope, returned: ReturnContent) -> MessageEnvelope {
    facts.dsn = Some(Arc::new(MessageDsnParams {
        returned: Some(returned),
        envid: String::new(),
    }));
    facts
}

/// Gives the first recipient NOTIFY=SUCCESS.
fn with_notify_success(mut facts: MessageEnvelope) -> MessageEnvelope {
    let notify = DsnNotifyFlags {
        success: true,
        ..DsnNotifyFlags::default()
    };
    let dsn = RecipientDsnParams {
        notify: Some(notify),
        original: String::new(),
    };
    facts.items[0].dsn = vec![(0, Arc::new(dsn))];
    with_dsn_ret_parameter(facts, ReturnContent::Header)
}

/// Checks that each tenant gets its own bounce or delay notification, which names only its own
/// recipients.
pub fn a_report_belongs_to_the_owner_of_its_recipients() {
    const TENANTS: [&str; 4] = ["first", "second", "third", "second"];
    for codes in [
        [250, 250, 550, 250],
        [550, 550, 550, 550],
        [250, 550, 250, 550],
        [450, 450, 250, 450],
    ] {
        let mut facts = sample_envelope(TENANTS.len(), 1);
        for (item, tenant) in facts.items.iter_mut().zip(TENANTS).skip(1) {
            item.owner = Some(Arc::new(MailOwner {
                tenant: tenant.into(),
                class: tenant.into(),
                principal: if tenant == "third" { "account" } else { "" }.into(),
            }));
        }
        let mut shard = ShardFixture::with_leased_message(facts);
        let mut expected: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (number, code) in codes.into_iter().enumerate() {
            shard.settle_item(number, &result_for_reply_code(code));
            if code != 250 {
                expected.entry(TENANTS[number]).or_default().push(number);
            }
        }
        let is_delayed = codes.contains(&450);
        shard.advance_seconds(2 + u64::from(is_delayed) * (DELAY_NOTIFICATION_AFTER_SECONDS + 8));
        let mut found = Vec::new();
        for dsn in &shard.queued_dsns {
            assert_eq!(&*dsn.facts.class, "bounce");
            let is_named = |number: &usize| dsn.text.contains(&format!("r0@d{number}.example"));
            let named = Vec::from_iter((0..TENANTS.len()).filter(is_named));
            found.push((&*dsn.facts.tenant, named));
        }
        assert_eq!(found, Vec::from_iter(expected), "{codes:?}");
    }
}

/// Checks that a bounce includes the original message body only with RET=FULL.
pub fn ret_full_returns_the_content() {
    for returned in [ReturnContent::Whole, ReturnContent::Header] {
        let mut shard = ShardFixture::with_leased_message(with_dsn_ret_parameter(
            sample_envelope(1, 1),
            returned,
        ));
        shard.settle_item(0, &result_for_reply_code(550));
        shard.advance_seconds(2);
        let text = &shard.queued_dsns[0].text;
        assert!(text.contains("Subject: figures"), "{text}");
        assert_eq!(
            text.contains(SAMPLE_BODY_TEXT),
            returned == ReturnContent::Whole
        );
    }
}

/// Recipients that do not fit in one bounce or delay notification go into the next.
pub fn many_recipients_are_split_across_dsns() {
    for (code, named) in [(550, [250, 50]), (450, [200, 100])] {
        let mut shard = ShardFixture::with_leased_message(sample_envelope(3, 100));
        for number in 0..3 {
            shard.settle_item(number, &result_for_reply_code(code));
        }
        shard.advance_seconds(DELAY_NOTIFICATION_AFTER_SECONDS + 10);
        assert_eq!(shard.dsn_recipient_counts(), named);
    }
}

/// While other items are still pending, a bounce is sent thirty seconds after the first failure.
pub fn failures_are_gathered_for_thirty_seconds() {
    let mut shard = ShardFixture::with_leased_message(sample_envelope(3, 1));
    shard.settle_item(0, &result_for_reply_code(550));
    shard.advance_seconds(19);
    shard.settle_item(1, &result_for_reply_code(550));
    shard.advance_seconds(9);
    assert!(shard.queued_dsns.is_empty(), "the report left early");
    shard.advance_seconds(1);
    assert_eq!(
        shard.dsn_recipient_counts(),
        [2],
        "one report is due after 30 s"
    );
}

/// If two leaders each compose a bounce for a recipient, only the first entry takes effect.
pub fn stale_bounce_entry_is_ignored() {
    let mut shard = ShardFixture::with_leased_message(sample_envelope(2, 1));
    shard.settle_item(0, &result_for_reply_code(550));
    shard.advance_seconds(35);
    let mut entry = shard.queued_dsns[0].entry.clone();
    let second = Ulid::from_parts(entry.time.0, 2 << 8);
    if let Command::Report(command) = &mut entry.command {
        command.reports[0].facts.message = second;
    }
    shard.apply_entry(&entry, None);
    assert!(!shard.has_message(second), "the failure is reported twice");
}

/// A success that arrives after its lease has ended cancels the pending bounce.
pub fn a_late_success_undoes_a_failure() {
    let mut shard = ShardFixture::with_leased_message(sample_envelope(2, 1));
    shard.settle_item(0, &result_for_reply_code(550));
    shard.settle_item(0, &result_for_reply_code(250));
    shard.advance_seconds(35);
    assert!(shard.queued_dsns.is_empty(), "delivered mail is returned");
}

/// NOTIFY=SUCCESS produces a DSN, unless the request was passed to the next hop.
pub fn a_success_is_reported_on_request() {
    for (dsn_passed, named) in [(false, vec![1]), (true, vec![])] {
        let mut shard =
            ShardFixture::with_leased_message(with_notify_success(sample_envelope(1, 2)));
        let result = RecipientResult {
            dsn_passed,
            ..result_for_reply_code(250)
        };
        shard.settle_item(0, &result);
        shard.advance_seconds(35);
        assert_eq!(shard.dsn_recipient_counts(), named, "reports of success");
        for sent in &shard.queued_dsns {
            assert!(sent.text.contains("Action: relayed"));
        }
    }
}

/// One delay notice names all late recipients, except those whose NOTIFY lacks DELAY.
pub fn late_items_share_one_notice() {
    let mut shard = ShardFixture::with_leased_message(with_notify_success(sample_envelope(3, 1)));
    for number in 0..3 {
        shard.settle_item(number, &result_for_reply_code(450));
    }
    shard.advance_seconds(DELAY_NOTIFICATION_AFTER_SECONDS + 10);
    assert_eq!(
        shard.dsn_recipient_counts(),
        [2],
        "one notice names two recipients"
    );
    let text = &shard.queued_dsns[0].text;
    assert!(text.contains("Action: delayed") && !text.contains("r0@d0.example"));
}
