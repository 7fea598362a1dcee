//! An account's status claims an effect only when edge nodes have confirmed it.

use super::*;

/// Returns the reason of `Ready` for an account that was in effect at revision 5 of generation 1.
fn ready(state: AccountState, generation: i64, sent: RolloutResult) -> String {
    let mut before = Conditions::new(&[], Some(1), Timestamp::UNIX_EPOCH);
    before.set("Programmed", true, Reason::AsDeclared, AT_EDGES);
    let before = before.finish(&[]);
    let mut conditions = Conditions::new(&before, Some(generation), Timestamp::UNIX_EPOCH);
    set_programmed(&mut conditions, &before, Some(5), &sent, AT_EDGES);
    let verdict = Verdict {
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
        (sent(Progress::Done), "Suspended"),
        (sent(Progress::Waits("edge-1".into())), "NotAcknowledged"),
        (sent(Progress::Rejected("edge-1".into())), "NotAcknowledged"),
        (
            Err(RolloutUnknown::PushFailed("no answer".into())),
            "NotAcknowledged",
        ),
    ] {
        assert_eq!(ready(AccountState::Suspended, 2, sent), expected);
    }
}

#[test]
fn unwritten_password_change_clears_ready() {
    let unchanged = Err(RolloutUnknown::PushFailed("no answer".into()));
    assert_eq!(ready(AccountState::Active, 1, unchanged), "AsDeclared");
    let changed = Ok(DocumentRollout::not_written(Progress::Waits(
        "no answer".into(),
    )));
    assert_eq!(ready(AccountState::Active, 1, changed), "NotAcknowledged");
}
