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
    a_keepalive_counts_from_when_it_was_sent,
    a_revoked_item_gets_no_final_dot,
    a_late_answer_leaves_the_next_attempt_alone,
    a_partly_delivered_item_is_settled,
    a_report_belongs_to_the_owner_of_its_recipients,
    ret_full_returns_the_content,
    many_recipients_take_several_reports,
    failures_are_gathered_for_thirty_seconds,
    a_stale_report_changes_nothing,
    a_late_success_undoes_a_failure,
    a_success_is_reported_on_request,
    late_items_share_one_notice,
    an_outage_loses_nothing_and_is_told_once,
    a_damaged_head_is_not_appended,
    a_handout_has_a_digest_for_each_part,
    a_signature_belongs_to_message_principal_and_form,
    dsn_parameters_are_passed_on_and_reported,
    a_leaving_node_hands_new_items_back,
    new_facts_wait_for_their_version,
    an_old_delivery_node_is_refused,
    a_machine_waits_for_its_version,
    an_upgrade_waits,
    records_wait_for_their_version,
    a_full_disk_refuses_only_new_records,
    a_shard_holds_a_limited_number_of_records,
    records_expire_without_writes,
}
