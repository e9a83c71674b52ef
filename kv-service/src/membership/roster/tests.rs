use raft_core::configuration::{MemberChange, MembershipChange};

use super::*;

fn id(number: u64) -> NodeId {
    NodeId::new(number).unwrap()
}

fn port(address: &str) -> Port {
    Port { address: address.to_owned(), urls: vec![format!("http://{address}")] }
}

fn node(number: u64, peer: &str) -> Applicant {
    Applicant {
        id: id(number),
        name: format!("n{number}"),
        newest_version: 3,
        peer: port(peer),
        client: port("c:1"),
    }
}

fn single_voter(version: u32) -> Configuration {
    Configuration::new(version, vec![node(1, "a:1").member(id(1), MemberRole::Voter, "a:1")]).unwrap()
}

fn reserve(number: u64, peer: &str, is_learner: bool) -> Edit {
    Edit::Reserve { id: id(number), peer: port(peer), is_learner }
}

fn apply(members: &Configuration, edit: &Edit) -> Result<Configuration, Denial> {
    let (member, details) = edit.plan(members, Some(1))?;
    let mut change = MembershipChange::default();
    change.notes.insert(member.id, details.encode());
    change.members.push(MemberChange::Put(member));
    Ok(members.changed(change).unwrap())
}

#[test]
fn only_the_first_claimant_gets_a_reserved_id() {
    let reserved = apply(&single_voter(3), &reserve(2, "b:1", false)).unwrap();
    let claimed = apply(&reserved, &Edit::Claim(node(7, "b:1"))).unwrap();
    let claim_id =
        |ticket, peer| Edit::Claim(node(ticket, peer)).plan(&claimed, None).map(|(member, _)| member.id);
    assert_eq!(claim_id(7, "b:1"), Ok(id(2)));
    assert_eq!(claim_id(8, "b:1"), Err(Denial::AddressTaken { id: id(2), name: "n7".to_owned() }));
    assert_eq!(claim_id(8, "a:1"), Err(Denial::AddressTaken { id: id(1), name: "n1".to_owned() }));
    assert_eq!(claim_id(8, "x:1"), Err(Denial::NotFound));
    assert_eq!(
        claimed.note(id(2)),
        b"\x02\x07\x03b:1\x01\x0ahttp://b:1\x03c:1\x01\x0ahttp://c:1",
        "the stored format"
    );
}

#[test]
fn reservations_follow_etcd_membership_rules() {
    assert_eq!(apply(&single_voter(2), &reserve(2, "b:1", true)), Err(Denial::OldCluster));
    let with_voter = apply(&single_voter(3), &reserve(2, "b:1", false)).unwrap();
    assert_eq!(with_voter.quorum().voters(), [id(1)]);
    assert_eq!(apply(&with_voter, &reserve(3, "d:1", false)), Err(Denial::TooFewStarted));
    assert_eq!(apply(&with_voter, &reserve(2, "d:1", true)), Err(Denial::IdTaken));
    let with_learner = apply(&with_voter, &reserve(3, "d:1", true)).unwrap();
    assert_eq!(apply(&with_learner, &reserve(4, "e:1", true)), Err(Denial::TooManyLearners));
    let same_name = Applicant { name: "n1".to_owned(), ..node(7, "b:1") };
    assert_eq!(apply(&with_voter, &Edit::Claim(same_name)), Err(Denial::NameTaken("n1".to_owned())));
}
