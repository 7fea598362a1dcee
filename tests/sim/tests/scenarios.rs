//! Checks that every directed scenario passes when no bug is injected.

macro_rules! passes {
    ($($name:ident,)+) => {$(
        #[test]
        fn $name() {
            sim::scenarios::$name();
        }
    )+};
}

passes! {
    mail_of_a_silent_node_is_due_after_thirty_seconds,
    a_keepalive_counts_from_when_it_was_sent,
    a_revoked_item_gets_no_final_dot,
    late_settle_response_does_not_end_next_attempt,
    a_partly_delivered_item_is_settled,
    a_report_belongs_to_the_owner_of_its_recipients,
    ret_full_returns_the_content,
    many_recipients_are_split_across_dsns,
    failures_are_gathered_for_thirty_seconds,
    stale_bounce_entry_is_ignored,
    a_late_success_undoes_a_failure,
    a_success_is_reported_on_request,
    late_items_share_one_notice,
    outage_loses_no_mail_and_sends_one_delay_notification,
    a_damaged_head_is_not_appended,
    leased_item_has_a_digest_for_each_part,
    signature_is_scoped_to_message_owner_and_rewritten_fields,
    dsn_parameters_are_passed_on_and_reported,
    stopping_node_releases_new_items,
    version_4_append_is_rejected_until_version_is_active,
    an_old_delivery_node_is_refused,
    machine_name_is_announced_only_from_version_4,
    version_upgrade_waits_for_nodes_delay_and_hold,
    records_wait_for_their_version,
    a_full_disk_refuses_only_new_records,
    a_shard_holds_a_limited_number_of_records,
    records_expire_without_writes,
    racing_requests_with_one_key_queue_one_message,
    a_key_is_remembered_for_a_day,
    expired_keys_leave_an_idle_shard,
    a_repeated_upload_is_freed,
    scheduled_mail_waits_for_its_time,
    scheduled_mail_waits_for_the_wall_clock,
    a_retry_makes_up_for_lost_time,
    labels_and_rewritten_addresses_are_handed_out,
    a_node_leases_only_its_tenants_mail,
    version_6_append_is_rejected_until_version_is_active,
    source_address_waits_for_its_version,
}
