use std::assert_matches;

use super::*;
use crate::command::{
    AccessChange, AccessError, CommandError, Field, KeyMeta, KeyValue, KeyValues, MAX_KEY_BYTES, Order,
    Outcome, PageError, Query, RangeQuery, RevisionBounds, Secret, SessionTag, SortBy, UserId,
};
use crate::layout::Reader;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Checks that a message encodes to the hex string `golden`, and decodes back to itself. Decoding
/// must fail if bytes are missing or added at the end.
#[track_caller]
fn assert_golden<T>(message: &T, golden: &str)
where
    T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let mut head = encode_head(message);
    assert_eq!(hex(&head), golden);
    assert_eq!(decode_head::<T>(&head).as_ref(), Ok(message));
    for length in 0..head.len() {
        assert_matches!(decode_head::<T>(&head[..length]), Err(HeadError::Undecodable { .. }), "{length}");
    }
    head.push(0);
    assert_matches!(decode_head::<T>(&head), Err(HeadError::TrailingBytes { found: 1, .. }));
}

fn name() -> String {
    "n1".to_owned()
}

#[test]
fn the_format_of_the_handshake_has_not_changed() {
    let protocol = ProtocolRange { oldest: 1, newest: 2 };
    assert_golden(&ClientHello { protocol, credentials: None, forward: false }, "01020000");
    assert_golden(
        &ClientHello {
            protocol,
            credentials: Some(Credentials::Token(Secret("ab".to_owned()))),
            forward: true,
        },
        "0102010102616201",
    );
    let welcome = |cluster_id| Welcome { protocol: 1, cluster_id, node_id: 128, name: name() };
    assert_golden(&ServerHello::Welcome(welcome(None)), "0001008001026e31");
    assert_golden(&ServerHello::Welcome(welcome(Some(5))), "000101058001026e31");
    let refusals = [
        (HelloRefusal::Protocol { name: name(), client: protocol, node: protocol }, "0100026e3101020102"),
        (HelloRefusal::Credentials { name: name(), reason: "r".to_owned() }, "0101026e310172"),
        (HelloRefusal::TooManyConnections { name: name(), most: 9 }, "0102026e3109"),
        (HelloRefusal::NotReady { name: name(), reason: "r".to_owned() }, "0103026e310172"),
    ];
    for (refusal, golden) in refusals {
        assert_golden(&ServerHello::Refused(refusal), golden);
    }
}

#[test]
fn the_format_of_requests_for_stamps_has_not_changed() {
    let request = |body| Request { id: 7, deadline_ms: 500, user: None, body };
    let query = Query::Get { key: b"k".to_vec(), revision: 0 };
    let consistency = Consistency::Serializable;
    assert_golden(
        &request(Body::StampedRead { consistency, min_revision: 1, query }),
        "07f4030012010100016b00",
    );
    assert_golden(&request(Body::StampedWatch(WatchQuery::default())), "07f403001300000000000000");
    assert_golden(&request(Body::RevisionAt { consistency, time_ms: 9 }), "07f40300140109");
}

#[test]
fn the_format_of_requests_has_not_changed() {
    let request = |body| Request { id: 7, deadline_ms: 500, user: None, body };
    let tag = SessionTag { session: 4, sequence: 3, lowest_unacknowledged: 2 };
    let get = Query::Get { key: b"key".to_vec(), revision: 0 };
    let range = RangeQuery {
        start: b"a".to_vec(),
        end: b"b".to_vec(),
        after: Vec::new(),
        revision: 3,
        limit: 10,
        order: Order { by: SortBy::Value, descending: true },
        keys_only: true,
        total: false,
        bounds: RevisionBounds { least_mod: 4, most_mod: 5, least_create: 6, most_create: 7 },
    };
    let read = |consistency, query| Body::Read { consistency, min_revision: 1, query };
    assert_golden(&request(Body::Write { tag: None }), "07f403000000");
    assert_golden(&request(Body::Write { tag: Some(tag) }), "07f403000001040302");
    assert_golden(&request(read(Consistency::Linearizable, get)), "07f4030001000100036b657900");
    assert_golden(
        &request(read(Consistency::Serializable, Query::Range(range))),
        "07f40300010101010161016200030a0401010004050607",
    );
    let (start, end) = (b"a".to_vec(), b"b".to_vec());
    let watch = WatchQuery { start, end, revision: 3, previous: true, ..WatchQuery::default() };
    assert_golden(&request(Body::Watch(watch)), "07f4030002016101620300010000");
    assert_golden(&request(Body::RenewLease { lease: 9 }), "07f403000309");
    assert_golden(&request(Body::Leases { after: 0 }), "07f403000400");
    assert_golden(&request(Body::Status), "07f4030005");
    assert_golden(&request(Body::Members), "07f4030006");
    let get = Query::Get { key: b"key".to_vec(), revision: 0 };
    assert_golden(&request(read(Consistency::Lease, get)), "07f4030001020100036b657900");
    let put = |role| {
        let (peer_address, client_address) = ("p".to_owned(), "c".to_owned());
        MemberChange::Put(WishedMember {
            id: 9,
            name: name(),
            peer_address,
            client_address,
            newest_version: 1,
            role,
        })
    };
    let upgrade = MemberChange::Upgrade { id: 8, newest_version: 2 };
    let changes = vec![put(WishedRole::Promotable), MemberChange::Remove { id: 8 }, upgrade];
    assert_golden(
        &request(Body::ChangeMembers { changes, force: true }),
        "07f4030007030009026e31017001630102010802080201",
    );
    assert_golden(
        &request(Body::ChangeMembers { changes: vec![put(WishedRole::Learner)], force: false }),
        "07f4030007010009026e3101700163010100",
    );
    assert_golden(&request(Body::MoveLeader { to: None }), "07f403000800");
    assert_golden(&request(Body::MoveLeader { to: Some(3) }), "07f40300080103");
    let change = AccessChange::AddRole { name: "r".to_owned() };
    assert_golden(&request(Body::ChangeAccess(change)), "07f403000b070172");
    assert_golden(&request(Body::Access), "07f403000c");
    assert_golden(&request(Body::RoleUsage), "07f403000d");
    assert_golden(&request(Body::LeaseOwners { leases: vec![9] }), "07f403000f0109");
    assert_golden(&request(Body::Certificates), "07f4030010");
    assert_golden(
        &request(Body::SignCertificate { user: "u".into(), public_key: vec![4] }),
        "07f403001101750104",
    );
    let forwarded = Request { user: Some(UserId(5)), ..request(Body::Access) };
    assert_golden(&forwarded, "07f40301050c");
    assert_golden(&request(Body::Lease { lease: 9, after: b"k".to_vec() }), "07f403000909016b");
    assert_golden(&request(Body::Hash { revision: 9 }), "07f403000a09");
}

#[test]
fn the_format_of_replies_has_not_changed() {
    let reply = |result| Reply { id: 7, revision: 6, term: 5, index: 4, result };
    let meta = KeyMeta { create_revision: 2, mod_revision: 3, version: 2, lease: 0 };
    let member = Member {
        id: 1,
        name: name(),
        voter: true,
        peer_address: "p".to_owned(),
        client_address: "c".to_owned(),
    };
    let lease = LeaseStatus { lease: 1, ttl_ms: 2, left_ms: 3, keys: 4 };
    let leader = Leader { id: 1, client_address: "c".to_owned() };
    let command = CommandError::Limit { field: Field::Key, found: 0, least: 1, most: 2 };
    let results = [
        (Ok(Answer::Applied(Outcome::Done)), "000000"),
        (Ok(Answer::Applied(Outcome::Ran { succeeded: true, dropped: false })), "0000010100"),
        (Ok(Answer::Applied(Outcome::Malformed)), "00000c"),
        (Ok(Answer::Value(None)), "000100"),
        (Ok(Answer::Value(Some(meta))), "00010102030200"),
        (Ok(Answer::Page { count: 2, more: false, total: 3 }), "0002020003"),
        (Ok(Answer::Changes { count: 2, next: 9, after: b"k".to_vec() }), "00030209016b"),
        (Ok(Answer::LeaseRenewed { ttl_ms: 9 }), "000409"),
        (Ok(Answer::Leases), "0005"),
        (Ok(Answer::Status), "0006"),
        (Ok(Answer::Members(vec![member])), "00070101026e310101700163"),
        (Ok(Answer::MembersChanged), "0008"),
        (Ok(Answer::LeaderMoved { to: 3 }), "000903"),
        (Ok(Answer::Lease { status: lease, more: true }), "000a0102030401"),
        (Ok(Answer::Hash { hash: 1, revision: 2, oldest: 3 }), "000b010203"),
        (Ok(Answer::Access), "000c"),
        (Err(Refusal::NotLeader { leader: None }), "010000"),
        (Err(Refusal::NotLeader { leader: Some(leader) }), "010001010163"),
        (Err(Refusal::NoLeader), "0101"),
        (Err(Refusal::Busy), "0102"),
        (Err(Refusal::NotApplied(Reason::DeadlinePassed)), "010300"),
        (Err(Refusal::Unknown(Reason::LeadershipLost)), "010401"),
        (Err(Refusal::Unknown(Reason::Stopping)), "010402"),
        (Err(Refusal::NotApplied(Reason::NoCluster)), "010303"),
        (Err(Refusal::NotApplied(Reason::NothingApplied)), "010304"),
        (Err(Refusal::NotApplied(Reason::Transferring)), "010305"),
        (Err(Refusal::NotApplied(Reason::NoMember)), "010306"),
        (Err(Refusal::RevisionNotReached { wanted: 9, found: 8 }), "01050908"),
        (Err(Refusal::Compacted { wanted: 3, oldest: 4 }), "01060304"),
        (Err(Refusal::BadRequest(BadRequest::Command(command))), "010700060d000102"),
        (
            Err(Refusal::BadRequest(BadRequest::Undecodable {
                protocol: ProtocolRange { oldest: 1, newest: 1 },
            })),
            "0107010101",
        ),
        (Err(Refusal::NoRoom), "010a"),
        (Err(Refusal::RoleFull { role: name(), used: 3, limit: 2 }), "010d026e310302"),
        (Err(Refusal::RoleTooFast { role: name(), used: 3, limit: 2 }), "010e026e310302"),
        (Err(Refusal::NotSupportedYet { needed: 3, found: 2 }), "010b0302"),
        (Err(Refusal::Access(AccessError::LoggedOut)), "010c01"),
    ];
    for (result, golden) in results {
        assert_golden(&reply(result), &format!("07060504{golden}"));
    }
}

#[test]
fn the_format_of_refused_membership_changes_has_not_changed() {
    let reply = |result| Reply { id: 7, revision: 6, term: 5, index: 4, result };
    let at_risk =
        ChangeRefusal::QuorumAtRisk { voters: 4, needed: 3, reachable: 2, silent: vec![name(), name()] };
    let refusals = [
        (ChangeRefusal::InProgress { index: 9 }, "0009"),
        (ChangeRefusal::TooEarly, "01"),
        (ChangeRefusal::Unchanged, "02"),
        (ChangeRefusal::UnknownMember { id: 9 }, "0309"),
        (ChangeRefusal::NoId, "04"),
        (ChangeRefusal::NamedTwice { id: 9 }, "0509"),
        (ChangeRefusal::VotesAlready { id: 9 }, "0609"),
        (ChangeRefusal::NoVoter, "07"),
        (ChangeRefusal::BadText, "08"),
        (ChangeRefusal::TooOld { id: 9, found: 1, needed: 2 }, "09090102"),
        (at_risk, "0a04030202026e31026e31"),
        (ChangeRefusal::TooManyMembers { found: 9, limit: 8 }, "0b0908"),
        (ChangeRefusal::TooLarge { found: 9, limit: 8 }, "0c0908"),
    ];
    for (refusal, golden) in refusals {
        assert_golden(&reply(Err(Refusal::MembersUnchanged(refusal))), &format!("070605040108{golden}"));
    }
    let refusals = [
        (MoveRefusal::LeadsAlready { id: 9 }, "0009"),
        (MoveRefusal::NotVoter { id: 9 }, "0109"),
        (MoveRefusal::NoSuccessor, "02"),
        (MoveRefusal::InProgress { to: 9 }, "0309"),
        (MoveRefusal::NotTaken { to: 9 }, "0409"),
        (MoveRefusal::OnlyVoter, "05"),
    ];
    for (refusal, golden) in refusals {
        assert_golden(&reply(Err(Refusal::LeaderNotMoved(refusal))), &format!("070605040109{golden}"));
    }
}

#[test]
fn only_an_unknown_outcome_may_be_applied() {
    let refused = Refusal::NotLeader { leader: Some(Leader { id: 1, client_address: "h:1".to_owned() }) };
    assert!(!refused.may_be_applied());
    assert_eq!(refused.to_string(), "this node is not the leader (the leader is 0000000000000001 at h:1)");
    assert!(!Refusal::NotApplied(Reason::LeadershipLost).may_be_applied());
    assert!(Refusal::Unknown(Reason::LeadershipLost).may_be_applied());
}

#[test]
fn the_newest_common_protocol_is_chosen() {
    let range = |oldest, newest| ProtocolRange { oldest, newest };
    assert_eq!(range(1, 3).common(range(2, 5)), Some(3));
    assert_eq!(range(2, 5).common(range(1, 3)), Some(3));
    assert_eq!(range(1, 1).common(range(1, 1)), Some(1));
    assert_eq!(range(1, 2).common(range(3, 4)), None);
}

#[test]
fn a_client_of_protocol_1_is_told_to_upgrade() {
    let node = ProtocolRange::OURS;
    // Only the versions are read, so a hello without the field `forward` gets the same refusal.
    for hello in [&[1, 1, 0, 0][..], &[1, 1, 0]] {
        let client = ClientHello::versions(hello).unwrap();
        assert_eq!(node.common(client), None);
        assert_eq!(
            HelloRefusal::Protocol { name: "n1".to_owned(), client, node }.to_string(),
            "the client supports protocol 1, but node n1 supports 2 to 3: upgrade the client"
        );
    }
    assert_eq!(node.common(ProtocolRange { oldest: 1, newest: 2 }), Some(2));
}

#[test]
fn debug_output_redacts_the_token() {
    let hello = ClientHello {
        protocol: ProtocolRange { oldest: 1, newest: 1 },
        credentials: Some(Credentials::Token(Secret("hunter2".to_owned()))),
        forward: false,
    };
    assert!(!format!("{hello:?}").contains("hunter2"));
}

#[test]
fn queries_enforce_key_length_limits() {
    assert!(Query::Get { key: vec![0; MAX_KEY_BYTES], revision: 0 }.check().is_ok());
    let error = Query::Get { key: Vec::new(), revision: 0 }.check().unwrap_err();
    assert_eq!(error, CommandError::Limit { field: Field::Key, found: 0, least: 1, most: 4096 });
    assert!(Query::Range(RangeQuery::default()).check().is_ok());
    let after = RangeQuery { after: vec![0; MAX_KEY_BYTES + 1], ..RangeQuery::default() };
    let error = Query::Range(after).check().unwrap_err();
    assert_eq!(error, CommandError::Limit { field: Field::After, found: 4097, least: 0, most: 4096 });
}

#[test]
fn the_format_of_records_has_not_changed() {
    let meta = KeyMeta { create_revision: 2, mod_revision: 3, version: 4, lease: 5 };
    let record = KeyValue { meta, key: b"key", value: b"value" };
    let mut bytes = Vec::new();
    record.encode(&mut bytes);
    let numbers = concat!("0200000000000000", "0300000000000000", "0400000000000000", "0500000000000000");
    assert_eq!(hex(&bytes), format!("{numbers}{}", concat!("0300", "05000000", "6b6579", "76616c7565")));
    assert_eq!(bytes.len(), record.encoded_len());
    assert_eq!(KeyValue::read(&mut Reader::new(&bytes)), Some(record));
    for length in 0..bytes.len() {
        assert_eq!(KeyValue::read(&mut Reader::new(&bytes[..length])), None);
    }
}

#[test]
fn a_page_returns_its_records_in_order_and_ends_at_an_incomplete_one() {
    let meta = KeyMeta { create_revision: 2, mod_revision: 3, version: 4, lease: 5 };
    let record = |key| KeyValue { meta, key, value: b"v" };
    let mut tail = Vec::new();
    record(b"a").encode(&mut tail);
    record(b"b").encode(&mut tail);
    assert_eq!(KeyValues::new(&tail).collect::<Vec<_>>(), [Ok(record(b"a")), Ok(record(b"b"))]);
    tail.pop();
    let left = record(b"b").encoded_len() - 1;
    assert_eq!(KeyValues::new(&tail).collect::<Vec<_>>(), [Ok(record(b"a")), Err(PageError { left })]);
}

#[test]
fn status_decoding_tolerates_unknown_and_missing_fields() {
    let newer =
        r#"{"name":"n1","role":"observer","mood":"good","store":{"keys":3},"members":[{"name":"n2"}]}"#;
    let status = NodeStatus::decode(newer.as_bytes()).unwrap();
    assert_eq!((status.name.as_str(), status.role, status.store.keys), ("n1", Role::Unknown, 3));
    assert_eq!(status.members[0].name, "n2");
    let text = NodeStatus { role: Role::PreCandidate, ..status.clone() }.encode();
    let text = String::from_utf8(text).unwrap();
    assert!(text.contains(r#""role":"pre-candidate""#), "{text}");
    let decoded = NodeStatus::decode(text.as_bytes()).unwrap();
    assert_eq!(decoded, NodeStatus { role: Role::PreCandidate, ..status });
}
