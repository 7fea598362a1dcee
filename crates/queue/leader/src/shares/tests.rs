//! Tests the shares of a disk against the real state machine.

#![expect(
    clippy::disallowed_methods,
    reason = "an Instant comes from nowhere else"
)]

use proto::v1::SpaceClaim;
use queue::space::{IDEMPOTENCY_KEY_BYTES, OUTBOUND_REPORT_TAG};
use queue::{
    AdminAction, AdminItemsCommand, AppendCommand, Command, Idempotency, IdempotencyKey,
    ItemEnvelope, ItemId, LogEntry, MailOwner, MemoryRows, MessageEnvelope, MessageOrigin, Rows,
    Timestamp,
};

use super::*;

const MIB: u64 = 1 << 20;
const CAPACITY: u64 = 1000 * MIB;
const GROUP: u32 = 1;

/// One shard on a disk whose measurements are exact.
struct Disk {
    shares: DiskShares,
    rows: MemoryRows,
    limits: FixedLimits,
    now: Instant,
    index: u64,
}

impl Disk {
    fn new() -> Disk {
        Disk {
            shares: DiskShares::new(MIB),
            rows: MemoryRows::default(),
            limits: FixedLimits::new(),
            now: Instant::now(),
            index: 0,
        }
    }

    fn room(&self) -> DiskRoom<'_> {
        let uploads = self.rows.shard_state().upload_bytes;
        DiskRoom {
            free_bytes: CAPACITY.saturating_sub(self.shares.stored.total() + uploads),
            fixed_limits: &self.limits,
        }
    }

    fn apply(&mut self, command: Command) {
        self.index += 1;
        let time = Timestamp(1);
        let effects = queue::apply(&mut self.rows, self.index, &LogEntry { time, command });
        self.shares.apply_effects(GROUP, &effects, self.now);
    }

    fn tick(&mut self, time: Duration) {
        self.now += time;
        let uploads = self.rows.uploads();
        (self.shares).tick(self.now, |_, id| uploads.get(&id).is_some());
    }

    fn ask(&mut self, request: SpaceRequest) -> Result<(), ShareFull> {
        self.shares.check(&request, self.room())?;
        self.shares.admit(request, self.now);
        Ok(())
    }

    fn send(&mut self, facts: &MessageEnvelope) -> Result<Ulid, ShareFull> {
        let message = Ulid(self.index.into());
        let facts = MessageEnvelope {
            message,
            ..facts.clone()
        };
        self.ask(SpaceRequest::for_message(&facts, facts.size))?;
        self.apply(Command::Append(Box::new(AppendCommand {
            due: facts.options.not_before,
            facts,
            expires: Timestamp(u64::MAX),
            delay_notice_at: None,
            express_grants: Vec::new(),
        })));
        self.tick(TICK_INTERVAL);
        Ok(message)
    }

    /// Sends copies until one is refused, and returns the share that is full with its MiB.
    fn fill(&mut self, facts: &MessageEnvelope) -> (Share, u64) {
        loop {
            if let Err(ShareFull { tenant, share }) = self.send(facts) {
                return (share, self.shares.used(&tenant, share) / MIB);
            }
            assert!(self.room().free_bytes > 0, "the disk is full");
        }
    }

    fn act(&mut self, action: AdminAction, message: Ulid, number: u32) {
        self.apply(Command::Admin(AdminItemsCommand {
            action,
            items: vec![ItemId { message, number }],
            actor: "".into(),
            reason: "".into(),
            wall_time: None,
        }));
    }

    fn mebibytes(&self, tenant: &str) -> [u64; 4] {
        Share::ALL.map(|share| self.shares.used(tenant, share) / MIB)
    }
}

fn item(tenant: &str, principal: &str) -> ItemEnvelope {
    let owner = MailOwner {
        tenant: tenant.into(),
        class: "default".into(),
        principal: principal.into(),
    };
    let domain = format!("{tenant}.example");
    let recipients = vec![format!("ann@{domain}").into()];
    ItemEnvelope {
        owner: Some(Arc::new(owner)),
        ..ItemEnvelope::new(message::Destination::from_canonical(&domain), recipients)
    }
}

fn mail(items: Vec<ItemEnvelope>, size: u64) -> MessageEnvelope {
    let tenant = items[0].owner.as_ref().unwrap().tenant.clone();
    MessageEnvelope {
        tenant,
        items,
        size,
        ..crate::leader::tests::sample_envelope(Ulid::nil(), b"")
    }
}

fn outbound(tenant: &str, size: u64) -> MessageEnvelope {
    mail(vec![item(tenant, "app")], size)
}

fn inbound(tenant: &str, size: u64) -> MessageEnvelope {
    mail(vec![item(tenant, "")], size)
}

fn scheduled(tenant: &str, size: u64) -> MessageEnvelope {
    let mut facts = outbound(tenant, size);
    facts.options.not_before = Some(Timestamp(1_000));
    facts
}

fn claims(tenant: &str, mebibytes: u64) -> [SpaceClaim; 1] {
    [SpaceClaim {
        tenant: tenant.to_owned(),
        content_bytes: mebibytes * MIB,
        ..SpaceClaim::default()
    }]
}

fn reservation(id: u128, tenant: &str, mebibytes: u64) -> SpaceRequest {
    SpaceRequest::for_reservation(Ulid(id << 64), &claims(tenant, mebibytes))
}

#[test]
fn one_tenant_can_use_most_of_the_disk_and_half_for_scheduled_mail() {
    let mut disk = Disk::new();
    assert_eq!(
        disk.fill(&scheduled("a", MIB)),
        (Share::OutboundDormant, 499)
    );
    assert_eq!(disk.fill(&outbound("a", MIB)), (Share::Outbound, 882));
    disk.send(&inbound("a", 25 * MIB)).unwrap();
    disk.send(&outbound("b", 25 * MIB)).unwrap();
    disk.send(&scheduled("c", MIB)).unwrap();
}

#[test]
fn the_reported_limit_is_where_refusals_begin() {
    let mut disk = Disk::new();
    disk.send(&inbound("b", 300 * MIB)).unwrap();
    disk.send(&outbound("a", MIB)).unwrap();
    let limit = disk.shares.usage(disk.room())[0].limit_bytes / MIB;
    let (_, used) = disk.fill(&outbound("a", MIB));
    assert!((limit - 1..=limit).contains(&used), "{used} of {limit}");
}

#[test]
fn ten_full_shares_leave_room_for_another() {
    let mut disk = Disk::new();
    for tenant in ["a", "b", "c", "d", "e"] {
        assert_eq!(disk.fill(&outbound(tenant, MIB / 4)).0, Share::Outbound);
        assert_eq!(disk.fill(&inbound(tenant, MIB / 4)).0, Share::Inbound);
    }
    disk.send(&outbound("z", MIB / 4)).unwrap();
}

#[test]
fn a_message_is_refused_if_any_of_its_tenants_is_full() {
    let mut disk = Disk::new();
    disk.fill(&inbound("b", MIB));
    let mut facts = mail(vec![item("a", ""), item("b", "")], MIB);
    facts.items[1].original_recipients = vec![(0, "info@given.example".into())];
    let text = disk.send(&facts).unwrap_err().explain_for_message(&facts);
    assert!(text.starts_with("the owner of given.example "), "{text}");
    disk.send(&outbound("b", MIB)).unwrap();
}

#[test]
fn the_first_remaining_item_pays_for_the_body() {
    let mut disk = Disk::new();
    let facts = mail(vec![item("a", "app"), item("b", "")], 8 * MIB);
    let id = disk.send(&facts).unwrap();
    assert_eq!(disk.mebibytes("a"), [8, 0, 0, 0]);
    disk.act(AdminAction::Hold, id, 0);
    disk.act(AdminAction::Hold, id, 1);
    assert_eq!(disk.mebibytes("a"), [8, 8, 0, 0]);
    assert_eq!(disk.mebibytes("b"), [0; 4]);
    disk.act(AdminAction::Drop, id, 0);
    assert_eq!(disk.mebibytes("b"), [0, 0, 8, 8]);
    disk.act(AdminAction::Drop, id, 1);
    assert_eq!(disk.shares.usage(disk.room()), []);
}

#[test]
fn a_report_counts_against_the_share_that_caused_it() {
    for (tag, expected) in [(OUTBOUND_REPORT_TAG, [2, 0, 0, 0]), ("", [0, 0, 2, 0])] {
        let mut disk = Disk::new();
        let mut original = outbound("a", 1);
        original.return_path = "ann@b.example".into();
        let message = disk.send(&original).unwrap();
        let facts = MessageEnvelope {
            message: Ulid(99),
            tenant: "a".into(),
            origin: Arc::new(MessageOrigin {
                tag: tag.to_owned(),
                ..MessageOrigin::default()
            }),
            ..inbound("b", 2 * MIB)
        };
        let item = ItemId { message, number: 0 };
        let mut row = (*disk.rows.items().get(&item).unwrap()).clone();
        row.timer = Timestamp(0);
        disk.rows.items().put(item, row);
        let (offset, expires) = (0, Timestamp(u64::MAX));
        disk.apply(Command::ItemTimerCommand(queue::ItemTimerCommand {
            item,
            expire: false,
            reports: vec![queue::QueuedDsn {
                facts,
                offset,
                expires,
            }],
        }));
        assert_eq!(disk.mebibytes("a"), expected);
    }
}

#[test]
fn rows_and_keys_count_without_any_content() {
    let mut disk = Disk::new();
    disk.limits.insert("a".into(), MIB);
    assert_eq!(disk.fill(&outbound("a", 0)).0, Share::Outbound);
    assert_eq!(disk.rows.shard_state().messages, MIB / 1536);

    let mut facts = outbound("b", 0);
    facts.options.idempotency = Some(Idempotency {
        key: IdempotencyKey([1; 32]),
        request_digest: [0; 32],
    });
    let id = disk.send(&facts).unwrap();
    disk.act(AdminAction::Drop, id, 0);
    for expected in [IDEMPOTENCY_KEY_BYTES, 0] {
        disk.tick(Duration::from_secs(23 * 3600));
        assert_eq!(disk.shares.used("b", Share::Outbound), expected);
    }
}

#[test]
fn a_fixed_limit_replaces_the_default() {
    let mut disk = Disk::new();
    disk.limits = FixedLimits::from([("a".into(), 20 * MIB), ("b".into(), 950 * MIB)]);
    assert_eq!(disk.fill(&scheduled("a", MIB)), (Share::OutboundDormant, 9));
    assert_eq!(disk.fill(&outbound("a", MIB)), (Share::Outbound, 19));
    assert_eq!(disk.fill(&outbound("b", MIB)), (Share::Outbound, 949));
}

#[test]
fn messages_on_their_way_to_the_log_count() {
    let mut disk = Disk::new();
    let mut ask = |number| {
        let mut facts = outbound("a", 100 * MIB);
        facts.message = Ulid(number);
        disk.ask(SpaceRequest::for_message(&facts, facts.size))
    };
    assert_eq!((0..20).filter(|it| ask(*it).is_ok()).count(), 8);
    disk.tick(APPEND_LIFETIME);
    assert_eq!(disk.mebibytes("a"), [0; 4]);
}

#[test]
fn a_reservation_counts_until_it_shrinks_or_expires() {
    let mut disk = Disk::new();
    disk.ask(reservation(1, "a", 600)).unwrap();
    disk.ask(reservation(2, "a", 600)).unwrap_err();
    disk.ask(reservation(3, "b", 600)).unwrap_err();
    assert_eq!(disk.fill(&outbound("a", 100 * MIB)), (Share::Outbound, 800));
    disk.ask(reservation(1, "a", 600)).unwrap();
    disk.ask(reservation(1, "a", 100)).unwrap();
    disk.ask(reservation(2, "a", 400)).unwrap();
    disk.tick(RESERVATION_LIFETIME);
    assert_eq!(disk.mebibytes("a"), [200, 0, 0, 0]);
}

#[test]
fn incomplete_uploads_count_and_leave_room_for_other_uploads() {
    let mut disk = Disk::new();
    let mut upload = |tenant, id: u128| {
        let (message, size) = (Ulid(id << 64), 20 * MIB as u32);
        let chunk = SpaceRequest::for_chunk((GROUP, message), &claims(tenant, 0), 0, size.into());
        (disk.shares).check_upload(&chunk, disk.rows.shard_state().upload_bytes)?;
        disk.ask(chunk)?;
        let seq = 0;
        disk.apply(Command::BodyChunk { message, seq, size });
        disk.tick(APPEND_LIFETIME);
        Ok::<_, ShareFull>(())
    };
    assert_eq!((1..40).filter(|id| upload("a", *id).is_ok()).count(), 22);
    upload("b", 40).unwrap();
    assert_eq!(disk.mebibytes("a"), [440, 0, 0, 0]);
}

#[test]
fn mail_that_changes_while_it_is_counted_counts_once() {
    let mut disk = Disk::new();
    let facts = mail(vec![item("a", "app"), item("b", "")], MIB);
    let ids = Vec::from_iter((0..10).map(|_| disk.send(&facts).unwrap()));
    disk.shares = DiskShares::new(MIB);
    let groups = [(GROUP, &disk.rows)];
    disk.shares.stored.recount(groups.into_iter());
    disk.shares.stored.count_page(GROUP, &mut disk.rows, 7);
    for id in [ids[3], ids[4], ids[9]] {
        disk.act(AdminAction::Drop, id, 0);
    }
    disk.send(&facts).unwrap();
    while disk.shares.stored.uncounted_groups().next().is_some() {
        disk.shares.stored.count_page(GROUP, &mut disk.rows, 3);
    }
    assert_eq!(disk.mebibytes("a"), [8, 0, 0, 0]);
    assert_eq!(disk.mebibytes("b"), [0, 0, 3, 0]);
}

#[test]
fn garbage_in_the_open_segment_does_not_stop_mail_for_good() {
    let room = DiskRoom {
        free_bytes: 0,
        fixed_limits: &FixedLimits::new(),
    };
    let request = SpaceRequest::for_message(&outbound("a", 10 * MIB), 10 * MIB);
    DiskShares::new(64 * MIB).check(&request, room).unwrap();
}

#[test]
fn the_sender_pays_for_a_scheduled_copy_in_another_tenants_archive() {
    let mut disk = Disk::new();
    let mut facts = scheduled("shop", 10 * MIB);
    facts.items.push(item("archive", ""));
    let message = disk.send(&facts).unwrap();
    disk.act(AdminAction::Drop, message, 0);
    assert_eq!(disk.mebibytes("shop"), [10, 10, 0, 0]);
    assert_eq!(disk.mebibytes("archive"), [0; 4]);
}
