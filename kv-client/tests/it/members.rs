//! Tests membership changes and leadership transfers that are refused, or whose response is lost.

use std::assert_matches;
use std::time::Duration;

use kv_client::protocol::{
    Answer, Body, ChangeRefusal, MemberChange, MoveRefusal, Reason, Refusal, WishedMember, WishedRole,
};
use kv_client::{Cause, Error};

use crate::fake::{Action, Fake, SeenRequest};

fn is_change(seen: &SeenRequest) -> bool {
    matches!(seen.request.body, Body::ChangeMembers { .. } | Body::MoveLeader { .. })
}

/// Makes the nodes handle each membership change or leadership transfer with the next of `actions`.
/// The nodes serve all other requests.
fn script_changes(fake: &Fake, actions: impl IntoIterator<Item = Action> + Send) {
    let mut actions: Vec<_> = actions.into_iter().collect();
    actions.reverse();
    fake.script(move |seen| match is_change(seen) {
        true => actions.pop().unwrap_or(Action::Serve),
        false => Action::Serve,
    });
}

const fn refuse_change(refusal: ChangeRefusal) -> Action {
    Action::Refuse(Refusal::MembersUnchanged(refusal))
}

fn remove() -> Vec<MemberChange> {
    vec![MemberChange::Remove { id: 3 }]
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_answer_is_lost_is_recognised_as_done_by_the_next_attempt() {
    for refusal in [ChangeRefusal::Unchanged, ChangeRefusal::UnknownMember { id: 3 }] {
        let fake = Fake::three();
        let in_progress = refuse_change(ChangeRefusal::InProgress { index: 9 });
        script_changes(&fake, [Action::ServeAndClose, in_progress, refuse_change(refusal)]);
        assert_eq!(fake.client(&["n0"]).change_members(remove(), false).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_stays_unknown_if_a_change_is_not_in_effect() {
    let remove_two = vec![MemberChange::Remove { id: 2 }, MemberChange::Remove { id: 3 }];
    let upgrade = vec![MemberChange::Upgrade { id: 3, newest_version: 5 }];
    for changes in [remove_two, upgrade] {
        let fake = Fake::three();
        script_changes(&fake, [Action::ServeAndClose, refuse_change(ChangeRefusal::UnknownMember { id: 3 })]);
        let result = fake.client(&["n0"]).change_members(changes, false).await;
        assert_matches!(result, Err(Error::Unknown(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_whose_response_is_lost_succeeds_only_if_the_new_member_is_listed() {
    for (id, is_listed) in [(3, true), (4, false)] {
        let fake = Fake::three();
        let member = fake.client(&["n0"]).members().await.unwrap().remove(2);
        let new = WishedMember {
            id,
            name: member.name,
            peer_address: member.peer_address,
            client_address: member.client_address,
            newest_version: 1,
            role: WishedRole::Promotable,
        };
        script_changes(&fake, [Action::ServeAndClose, refuse_change(ChangeRefusal::UnknownMember { id: 9 })]);
        let changes = vec![MemberChange::Remove { id: 9 }, MemberChange::Put(new)];
        let result = fake.client(&["n0"]).change_members(changes, false).await;
        assert_eq!(result.is_ok(), is_listed, "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_change_is_confirmed_once_a_lagging_node_shows_it() {
    let fake = Fake::three();
    script_changes(&fake, [Action::ServeAndClose, refuse_change(ChangeRefusal::UnknownMember { id: 9 })]);
    let client = fake.client(&["n0"]);
    let changes = vec![MemberChange::Remove { id: 9 }, MemberChange::Remove { id: 3 }];
    let catch_up = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        fake.state().nodes.pop();
    };
    let (result, ()) = tokio::join!(client.change_members(changes, false), catch_up);
    assert_eq!(result.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_became_a_voter_before_the_next_attempt_counts_as_added() {
    let learner = WishedMember {
        id: 4,
        name: "n4".to_owned(),
        peer_address: "n4".to_owned(),
        client_address: "n4".to_owned(),
        newest_version: 1,
        role: WishedRole::Promotable,
    };
    let votes_already = || refuse_change(ChangeRefusal::VotesAlready { id: 4 });
    let fake = Fake::three();
    script_changes(&fake, [Action::ServeAndClose, votes_already()]);
    let put = || vec![MemberChange::Put(learner.clone())];
    assert_eq!(fake.client(&["n0"]).change_members(put(), false).await.unwrap(), None);
    script_changes(&fake, [votes_already()]);
    let error = fake.client(&["n0"]).change_members(put(), false).await.unwrap_err();
    assert_matches!(error, Error::NotApplied(_));
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_refused_at_once_is_not_tried_again() {
    for refusal in [ChangeRefusal::Unchanged, ChangeRefusal::NoVoter] {
        let fake = Fake::three();
        script_changes(&fake, [refuse_change(refusal.clone())]);
        let error = fake.client(&["n0"]).change_members(remove(), false).await.unwrap_err();
        let Error::NotApplied(Cause::Refused(refused)) = &error else { panic!("{error:?}") };
        assert!(refused.to_string().contains(&refusal.to_string()), "{error}");
        assert_eq!(fake.seen().iter().filter(|seen| is_change(seen)).count(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_waits_for_an_earlier_one_and_for_a_leader() {
    let fake = Fake::three();
    let transferring = Action::Refuse(Refusal::NotApplied(Reason::Transferring));
    let in_progress = refuse_change(ChangeRefusal::InProgress { index: 9 });
    script_changes(&fake, [in_progress, refuse_change(ChangeRefusal::TooEarly), transferring]);
    assert!(fake.client(&["n0"]).change_members(remove(), false).await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_transfer_is_repeated_only_if_it_names_the_successor() {
    let fake = Fake::three();
    script_changes(&fake, [Action::Close, Action::Respond(Answer::LeaderMoved { to: 2 })]);
    let error = fake.client(&["n0"]).move_leader(None).await.unwrap_err();
    assert_matches!(error, Error::Unknown(_));
    let already_leader = Refusal::LeaderNotMoved(MoveRefusal::LeadsAlready { id: 2 });
    script_changes(&fake, [Action::Close, Action::Refuse(already_leader)]);
    assert_eq!(fake.client(&["n0"]).move_leader(Some(2)).await.unwrap(), 2);
}

/// A member announces its new addresses itself, so the leader can have them before `kvctl` sends its change.
#[test]
fn kvctl_succeeds_if_the_members_have_changed_as_requested_meanwhile() {
    let bed = crate::kvctl::TestBed::new();
    let node = bed.fake.state().members().remove(1);
    let add = [
        "member",
        "add",
        &node.name,
        "--peer",
        &node.peer_address,
        "--client",
        &node.client_address,
        "--learner",
    ];
    script_changes(
        &bed.fake,
        [refuse_change(ChangeRefusal::Unchanged), refuse_change(ChangeRefusal::NoVoter)],
    );
    bed.run(&add).exits_with(0).prints(format!("{} ({:016x}) is a learner\n", node.name, node.id));
    bed.run(&add).exits_with(4);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_may_lag_does_not_confirm_a_lost_change() {
    for leader in [None, Some(1)] {
        let fake = Fake::three();
        fake.state().leader = leader;
        script_changes(&fake, [Action::Close, refuse_change(ChangeRefusal::UnknownMember { id: 9 })]);
        let changes = vec![MemberChange::Remove { id: 9 }, MemberChange::Remove { id: 8 }];
        let result = fake.client(&["n0"]).change_members(changes, false).await;
        assert_eq!(result.is_ok(), leader.is_some(), "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_confirms_a_lost_change_after_a_linearizable_read() {
    let fake = Fake::three();
    fake.state().leader = None;
    let mut responses = vec![refuse_change(ChangeRefusal::UnknownMember { id: 9 }), Action::Close];
    fake.script(move |seen| match seen.request.body {
        Body::ChangeMembers { .. } => responses.pop().unwrap(),
        Body::Read { .. } => Action::Respond(Answer::Value(None)),
        _ => Action::Serve,
    });
    let changes = vec![MemberChange::Remove { id: 9 }, MemberChange::Remove { id: 8 }];
    assert_eq!(fake.client(&["n0"]).change_members(changes, false).await.unwrap(), None);
}
