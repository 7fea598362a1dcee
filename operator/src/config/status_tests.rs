//! Tests that an account's status reports a change as in effect only after edge nodes have
//! confirmed it.

use super::*;

/// Returns the reason of `Ready` for an account that was in effect at revision 5 of generation 1.
fn account_ready_reason(state: AccountState, generation: i64, sent: RolloutResult) -> String {
    let mut before = ConditionsBuilder::new(&[], Some(1), Timestamp::UNIX_EPOCH);
    before.set(
        "Programmed",
        true,
        Reason::AsDeclared,
        IN_EFFECT_AT_EDGES_MESSAGE,
    );
    let before = before.finish(&[]);
    let mut conditions = ConditionsBuilder::new(&before, Some(generation), Timestamp::UNIX_EPOCH);
    set_programmed_condition(
        &mut conditions,
        &before,
        Some(5),
        &sent,
        IN_EFFECT_AT_EDGES_MESSAGE,
    );
    let verdict = AccountCompileResult {
        username: "web".into(),
        refusal: None,
        fault: None,
        document: None,
    };
    set_account_ready(state, &verdict, &mut conditions);
    find(&conditions.finish(&[]), "Ready")
        .unwrap()
        .reason
        .clone()
}

#[test]
fn an_account_is_suspended_only_when_every_edge_has_confirmed_it() {
    let sent = |progress| {
        Ok(DocumentRollout {
            revision: 6,
            progress,
        })
    };
    for (sent, expected) in [
        (sent(RolloutProgress::Done), "Suspended"),
        (
            sent(RolloutProgress::Waits("edge-1".into())),
            "NotAcknowledged",
        ),
        (
            sent(RolloutProgress::Rejected("edge-1".into())),
            "NotAcknowledged",
        ),
        (
            Err(RolloutUnknownError::PushFailed("no answer".into())),
            "NotAcknowledged",
        ),
    ] {
        assert_eq!(
            account_ready_reason(AccountState::Suspended, 2, sent),
            expected
        );
    }
}

#[test]
fn unwritten_password_change_clears_ready() {
    let unchanged = Err(RolloutUnknownError::PushFailed("no answer".into()));
    assert_eq!(
        account_ready_reason(AccountState::Active, 1, unchanged),
        "AsDeclared"
    );
    let changed = Ok(DocumentRollout::not_written(RolloutProgress::Waits(
        "no answer".into(),
    )));
    assert_eq!(
        account_ready_reason(AccountState::Active, 1, changed),
        "NotAcknowledged"
    );
}
