//! The bugs that can be injected into production code, and where the simulator searches for each.

use leader::PlantedBug as Leader;
use lease::DeliveryBug as Lease;
use queue::PlantedBug as Rows;
use replica::node::PlantedBug as Group;
use wal::InjectedBug as Log;

use crate::planted::BugSearchStrategy::{Scenario, Seeds};
use crate::planted::{Bug, Planted, simulator_bugs};
use crate::profile::FaultProfile;
use crate::scenarios;

/// Builds the list of injectable bugs for one crate. Fails to compile unless every variant of the
/// crate's mutation enum is listed or excepted.
macro_rules! listed {
    (
        $field:ident: $kind:ident $(except $($other:ident),+)?;
        $($name:ident: $search:expr, $what:literal;)+
    ) => {{
        const _: fn($kind) = |mutation| match mutation {
            $($kind::$name => {})+
            $($($kind::$other => {})+)?
        };
        [$(Bug {
            name: stringify!($name),
            description: $what,
            search: $search,
            planted: Planted { $field: Some($kind::$name), ..Planted::default() },
        }),+]
    }};
}

/// Returns all injectable bugs, including those in the simulator's own parts.
pub fn all_bugs() -> Vec<Bug> {
    let mut bugs = simulator_bugs();
    // The `NoGate` bug is excluded here, because `tests/sim/tests/gate.rs` has a dedicated test for
    // it.
    bugs.extend(listed! {
        group: Group except NoGate;
        FollowerEarly: Seeds(FaultProfile::Mixed),
            "append responses and votes leave before the fsync";
        AckLocal: Seeds(FaultProfile::Mixed),
            "answered when the leader's own disk has it";
        AckProposed: Seeds(FaultProfile::Mixed),
            "answered when it is proposed, before any commit";
        Fifo: Seeds(FaultProfile::Mixed),
            "proposals are answered in their order";
        EmptyEarly: Seeds(FaultProfile::Mixed),
            "a Ready without a write overtakes those before it";
        NoTermCheck: Seeds(FaultProfile::Mixed),
            "answered by the index alone";
        TermVoteNotWaited: Seeds(FaultProfile::Crashes),
            "a Ready with only a term or vote is not waited for";
        PromoteEarly: Seeds(FaultProfile::Churn),
            "a learner is promoted whatever it lacks";
        StayJoint: Seeds(FaultProfile::Churn),
            "only the leader that began a joint configuration ends it";
        RemoveFirst: Seeds(FaultProfile::Churn),
            "the old replica is demoted before the new one votes";
        TruncatesPast: Seeds(FaultProfile::Churn),
            "the log does not wait for a snapshot that is on its way";
    });
    bugs.extend(listed! {
        rows: Rows;
        DedupeExpiresEarly: Seeds(FaultProfile::Clients),
            "a finished message's id is forgotten within seconds";
        ExpireEarly: Seeds(FaultProfile::Mixed),
            "an item expires before its time";
        GrantEarly: Seeds(FaultProfile::Clients),
            "an item is granted before it is due";
        StaleResultApplied: Seeds(FaultProfile::Clients),
            "a failure under an old token counts";
        LateSuccessRefused: Seeds(FaultProfile::Clients),
            "a success under an old token does not count";
        SessionsLeaveItems: Seeds(FaultProfile::Clients),
            "a lease session ends and its items stay leased";
        NondeterministicApply: Seeds(FaultProfile::Calm),
            "apply depends on what else its replica did";
        UploadsNeverExpire: Seeds(FaultProfile::Clients),
            "an upload that nobody ends is kept for ever";
        ReportForgotten: Seeds(FaultProfile::Calm),
            "nothing says that the report on a failure is due";
        ReportedTwice: Seeds(FaultProfile::Calm),
            "a report goes out, and its failure is still to be told of";
        OwnerForgotten: Seeds(FaultProfile::Mixed),
            "an item that is tried again has lost its owner";
        HoldIgnored: Seeds(FaultProfile::Calm),
            "what is to begin held is due at once";
        ReportWithoutEvent: Seeds(FaultProfile::Calm),
            "a report that the queue wrote gets no event";
        HoldWithoutEvent: Seeds(FaultProfile::Calm),
            "a hold gets no event";
        DeferralEventFinal: Seeds(FaultProfile::Mixed),
            "a deferral is recorded as a bounce";
        NotifyIgnored: Seeds(FaultProfile::Mixed),
            "senders hear of failures of which they do not want to hear";
        MachineEarly: Scenario(scenarios::machine_name_is_announced_only_from_version_4),
            "a node's machine is written before version 4 is in force";
        StaleReport: Scenario(scenarios::stale_bounce_entry_is_ignored),
            "a report is applied although an earlier one named its recipients";
        ReportEarly: Scenario(scenarios::failures_are_gathered_for_thirty_seconds),
            "a report does not wait for the other recipients";
        ReportLate: Scenario(scenarios::failures_are_gathered_for_thirty_seconds),
            "each further failure postpones the report";
        FailureNotUndone: Scenario(scenarios::a_late_success_undoes_a_failure),
            "a late success does not undo a failure that is not reported yet";
        SuccessNotReported: Scenario(scenarios::a_success_is_reported_on_request),
            "a success is not reported although NOTIFY asks for it";
        DsnPassedIgnored: Scenario(scenarios::a_success_is_reported_on_request),
            "a success is reported although the next hop reports it too";
        NoticeRepeated: Scenario(scenarios::late_items_share_one_notice),
            "a delay notice is sent again";
        HeadUnchecked: Scenario(scenarios::a_damaged_head_is_not_appended),
            "an append is accepted although its head does not match its digest";
        RevisionIgnored: Seeds(FaultProfile::Versions),
            "a record is written although it does not have the expected revision";
        OldExpiryKept: Scenario(scenarios::records_expire_without_writes),
            "a rewritten record expires at its former time";
        RecordsUnlimited: Scenario(scenarios::a_shard_holds_a_limited_number_of_records),
            "a shard takes more records than its limit";
        KeyUnchecked: Scenario(scenarios::racing_requests_with_one_key_queue_one_message),
            "two appends in flight with one key both queue a message";
        KeyExpiresEarly: Scenario(scenarios::a_key_is_remembered_for_a_day),
            "an idempotency key is forgotten after half an hour";
        KeyDigestIgnored: Scenario(scenarios::racing_requests_with_one_key_queue_one_message),
            "another request under a used key counts as a retry";
        OldKeyExpiryKept: Scenario(scenarios::a_key_is_remembered_for_a_day),
            "a key that is used again expires at its former time";
        DuplicateKeepsChunks: Scenario(scenarios::a_repeated_upload_is_freed),
            "the chunks of a repeated upload stay";
        ScheduleIgnored: Scenario(scenarios::scheduled_mail_waits_for_its_time),
            "scheduled mail is due at once";
        RetrySendsEarly: Scenario(scenarios::scheduled_mail_waits_for_its_time),
            "a retry or a release makes scheduled mail due";
        ScheduleNotAligned: Scenario(scenarios::a_retry_makes_up_for_lost_time),
            "scheduled mail stays late after a long outage";
        AnnotationsLeak: Scenario(scenarios::labels_and_rewritten_addresses_are_handed_out),
            "a tenant that only receives a message sees its labels";
        AnnotationsStay: Scenario(scenarios::labels_and_rewritten_addresses_are_handed_out),
            "labels stay after their message has left";
        TenantsIgnored: Scenario(scenarios::a_node_leases_only_its_tenants_mail),
            "a delivery node gets mail of tenants that it did not ask for";
    });
    // The state machine would reject what the leader bugs Hasty and PassesStale propose, so they
    // are injected only together with matching state machine bugs, at the end of this function.
    bugs.extend(listed! {
        leader: Leader except Hasty, PassesStale;
        HeadForBody: Seeds(FaultProfile::Clients),
            "the head of a message whose content came in chunks is taken for all of it";
        NamesOne: Seeds(FaultProfile::Mixed),
            "of several recipients that failed a report names the first";
        HandOutEarly: Seeds(FaultProfile::Network),
            "a leader, deposed perhaps, hands a grant out before it is committed";
        SessionsShort: Seeds(FaultProfile::Network),
            "a leader ends lease sessions before their nodes fence themselves";
        VersionEarly: Seeds(FaultProfile::Versions),
            "a leader raises the version before every program knows it";
        ReattachSilent: Seeds(FaultProfile::Network),
            "a node on a new stream is not given what it does not list";
        CreditForgotten: Seeds(FaultProfile::Calm),
            "the credit of a grant that was not made is not given back";
        SettledEarly: Seeds(FaultProfile::Crashes),
            "a settle is answered when it is proposed";
        AnsweredEarly: Seeds(FaultProfile::Mixed),
            "a leader answers a message when it is proposed";
        KeptAliveEarly: Seeds(FaultProfile::Mixed),
            "a leader answers a keepalive that is not committed";
        HandedToAll: Seeds(FaultProfile::Mixed),
            "an item is handed out to every node";
        DecidesEarly: Seeds(FaultProfile::Mixed),
            "a leader decides before it has applied an entry of its own term";
        FailsSilently: Seeds(FaultProfile::Mixed),
            "an item fails, and nobody is told";
        TakesBackBlindly: Seeds(FaultProfile::Collect),
            "an item whose body could not be read is taken back, though it was handed out \
             on another stream";
        TrustsOldRows: Seeds(FaultProfile::Clocks),
            "a leader that was replaced says that items which it never heard of are over";
        FollowsClockJump: Seeds(FaultProfile::Clocks),
            "cluster time follows wall clocks that jump a month ahead";
        StaleByClusterTime: Seeds(FaultProfile::Clocks),
            "no mail is accepted while cluster time differs from the wall clocks";
        AppendsEarly: Scenario(scenarios::version_4_append_is_rejected_until_version_is_active),
            "an append of version 4 is taken before that version is in force";
        OldNodeServed: Scenario(scenarios::an_old_delivery_node_is_refused),
            "a delivery node that does not know the version in force gets a lease session";
        UpgradeSkipsWait: Scenario(scenarios::version_upgrade_waits_for_nodes_delay_and_hold),
            "a new version does not wait for its hour";
        UpgradeIgnoresHold: Scenario(scenarios::version_upgrade_waits_for_nodes_delay_and_hold),
            "a new version comes into force while it is held";
        UpgradeIgnoresClients: Scenario(scenarios::version_upgrade_waits_for_nodes_delay_and_hold),
            "a new version does not wait for edge and delivery nodes";
        NoticeUnwanted: Scenario(scenarios::late_items_share_one_notice),
            "a delay notice names a recipient against its NOTIFY";
        NoticePerItem: Scenario(scenarios::late_items_share_one_notice),
            "each late item gets a delay notice of its own";
        HeadNotHandedOut: Scenario(scenarios::leased_item_has_a_digest_for_each_part),
            "a handout lacks the digest of the head";
        OwnerOfMessage: Scenario(
            scenarios::signature_is_scoped_to_message_owner_and_rewritten_fields
        ),
            "a handout names the message's owner instead of the item's";
        ReportOfFirstOwner: Scenario(scenarios::a_report_belongs_to_the_owner_of_its_recipients),
            "a report belongs to the message's owner instead of its recipients' owner";
        MessageDsnDropped: Scenario(scenarios::dsn_parameters_are_passed_on_and_reported),
            "a handout lacks RET and ENVID";
        RecipientDsnDropped: Scenario(scenarios::dsn_parameters_are_passed_on_and_reported),
            "a handout lacks NOTIFY and ORCPT";
        EnvidIgnored: Scenario(scenarios::dsn_parameters_are_passed_on_and_reported),
            "a report does not quote ENVID";
        OrcptIgnored: Scenario(scenarios::dsn_parameters_are_passed_on_and_reported),
            "a report does not quote ORCPT";
        RetIgnored: Scenario(scenarios::ret_full_returns_the_content),
            "a report lacks the content despite RET=FULL";
        UpgradeIgnoresFinish: Scenario(scenarios::version_upgrade_waits_for_nodes_delay_and_hold),
            "a new version still waits after the upgrade is finished";
        RecordsEarly: Scenario(scenarios::records_wait_for_their_version),
            "records are written before version 5 is in force";
        FullRefusesDeletes: Scenario(scenarios::a_full_disk_refuses_only_new_records),
            "a full disk refuses to delete or replace records";
        ExpiredRecordsStay: Scenario(scenarios::records_expire_without_writes),
            "expired records stay until somebody writes";
        KeyAnsweredAtCommit: Scenario(scenarios::racing_requests_with_one_key_queue_one_message),
            "an append with a key is acknowledged before its key is checked";
        FullRefusesDuplicates: Scenario(scenarios::a_key_is_remembered_for_a_day),
            "a full disk refuses a request that is already queued";
        ExpiredKeysStay: Scenario(scenarios::expired_keys_leave_an_idle_shard),
            "expired keys stay in an idle shard";
        ExpiryFromArrival: Scenario(scenarios::scheduled_mail_waits_for_its_time),
            "the lifetime of scheduled mail counts from its arrival";
        SendTimeByClusterTime: Scenario(scenarios::scheduled_mail_waits_for_the_wall_clock),
            "scheduled mail does not wait for the wall clock";
        ItemReturnPathIgnored: Scenario(scenarios::labels_and_rewritten_addresses_are_handed_out),
            "a handout has the message's envelope sender instead of the item's";
        SourceAddressEarly: Scenario(scenarios::source_address_waits_for_its_version),
            "a source address is stored before version 6 is in force";
    });
    bugs.extend(listed! {
        lease: Lease;
        NoFence: Seeds(FaultProfile::Clocks),
            "a delivery node that nobody answers sends final dots all the same";
        AcceptsStaleOpenResponse: Seeds(FaultProfile::Network),
            "a delivery node takes the answer to an OpenSession that is not its last";
        ForgetsGrants: Seeds(FaultProfile::Clocks),
            "a delivery node forgets a grant as soon as it is settled";
        SendsUnderWrongSession: Seeds(FaultProfile::Clocks),
            "an item of a former lease session is sent under the one that lives";
        PastDotItemsNotClaimed: Seeds(FaultProfile::Mixed),
            "a delivery node does not name what is past its dot when it asks for a new \
             lease session";
        FinalDotNotJournaled: Seeds(FaultProfile::Calm),
            "a final dot is sent, and the journal does not know of it";
        EnvelopeCountsAsFinalDot: Seeds(FaultProfile::Calm),
            "an item whose envelope was sent ahead counts as possibly delivered";
        SessionCheckedOnlyAtEnvelope: Seeds(FaultProfile::Clocks),
            "a final dot is sent although the lease session ended after the envelope";
        ResultsNotJournaled: Seeds(FaultProfile::Clients),
            "results are on their way to the queue, and not in the journal";
        ReleasesInDoubtItems: Seeds(FaultProfile::Clients),
            "a delivery node that leaves hands back what is past its final dot";
        KeepaliveCountedFromResponse: Scenario(
            scenarios::a_keepalive_counts_from_when_it_was_sent
        ),
            "a keepalive counts from when its answer came";
        RevokeIgnored: Scenario(scenarios::a_revoked_item_gets_no_final_dot),
            "a delivery node sends an item that the queue took back";
        StaleSettleEndsCurrentAttempt: Scenario(
            scenarios::late_settle_response_does_not_end_next_attempt
        ),
            "the answer to an earlier settle ends the next attempt";
        ReleasesPartlyDeliveredItem: Scenario(scenarios::a_partly_delivered_item_is_settled),
            "an item is handed back although some recipients have it";
        StartsWhileLeaving: Scenario(scenarios::stopping_node_releases_new_items),
            "a delivery node that is leaving starts an attempt";
        SignatureSharedAcrossMessages: Scenario(
            scenarios::signature_is_scoped_to_message_owner_and_rewritten_fields
        ),
            "two messages share a signature";
        SignatureSharedAcrossTenants: Scenario(
            scenarios::signature_is_scoped_to_message_owner_and_rewritten_fields
        ),
            "items of two tenants share a signature";
        SignatureIgnoresPrincipal: Scenario(
            scenarios::signature_is_scoped_to_message_owner_and_rewritten_fields
        ),
            "items with and without a principal share a signature";
        SignatureIgnoresRewrittenFields: Scenario(
            scenarios::signature_is_scoped_to_message_owner_and_rewritten_fields
        ),
            "next hops that rewrite different header fields get the same signature";
    });
    bugs.extend(listed! {
        log: Log;
        NoSync: Seeds(FaultProfile::Disk),
            "a write is reported without its fdatasync";
        NoDirSync: Seeds(FaultProfile::Disk),
            "a new segment's directory entry is not synced";
        AcceptTornBatch: Seeds(FaultProfile::Disk),
            "a last batch whose payloads are torn counts";
        SkipNeededSegments: Seeds(FaultProfile::Disk),
            "startup skips segments whose entries are not truncated";
    });
    for bug in &mut bugs {
        bug.planted.leader = match bug.planted.rows {
            Some(Rows::ExpireEarly | Rows::GrantEarly) => Some(Leader::Hasty),
            Some(Rows::StaleResultApplied) => Some(Leader::PassesStale),
            _ => bug.planted.leader,
        };
    }
    bugs
}
