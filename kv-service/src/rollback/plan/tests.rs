use super::*;
use crate::rollback::position::NO_CLUSTER;

/// `roles` has one letter per member: `v` (voter), `l` (learner), `i` (incoming voter) or `o` (outgoing voter).
fn log(cluster: u128, member: u64, (term, index): (u64, u64), roles: &str) -> Log {
    let describe = |(id, role)| Member {
        id,
        name: format!("n{id}"),
        peer_urls: vec![format!("http://n{id}:2380")],
        moved_to: None,
        is_voter: matches!(role, 'v' | 'i'),
        was_voter: matches!(role, 'v' | 'o'),
    };
    Log { cluster, member, term, index, members: (1..).zip(roles.chars()).map(describe).collect() }
}

fn etcd_position(log: Log) -> Position {
    Position { name: format!("n{}", log.member), etcd: Some(log), kvd: None }
}

fn kvd_position(log: Log) -> Position {
    Position { name: format!("n{}", log.member), etcd: None, kvd: Some(log) }
}

/// A member that still has etcd's files in place.
fn unmigrated(id: u64) -> Position {
    etcd_position(log(1, id, (2, 5), "vvv"))
}

/// A member that has migrated to kvd's files, but has not joined a kvd cluster yet.
fn migrated(id: u64) -> Position {
    Position { kvd: Some(log(NO_CLUSTER, id, (1, 5), "")), ..unmigrated(id) }
}

/// A member that has served in a kvd cluster, and whose log ends at `term` and `index`.
fn served(id: u64, term: u64, index: u64) -> Position {
    kvd_position(log(2, id, (term, index), "vvv"))
}

fn headers(positions: &[Position]) -> Vec<Header> {
    let snapshot = SnapshotInfo { bytes: 0, revision: 1, digest: String::new(), lost_passwords: Vec::new() };
    let header =
        |position: &Position| Header { position: position.clone(), snapshot: Some(snapshot.clone()) };
    positions.iter().map(header).collect()
}

fn fenced(position: Position) -> LocalMember {
    LocalMember { position, receipt: None, is_unused: false, wal: Wal::Fenced }
}

fn token(exports: &[Header]) -> String {
    let Target::Converted(state) = choose(exports).unwrap() else { panic!("nothing is converted") };
    state.token
}

#[track_caller]
fn check(positions: &[Position], local: &LocalMember, expected: &str) {
    let exports = headers(positions);
    let decided = choose(&exports).and_then(|target| match action(&target, &exports, local)? {
        Action::Restore { state, .. } => Ok(format!("Restore n{}", state.log.member)),
        other => Ok(format!("{other:?}")),
    });
    let actual = decided.unwrap_or_else(|refusal| format!("{refusal:?}"));
    assert!(actual.starts_with(expected), "{actual}, not {expected}: {positions:?} on {local:?}");
}

#[test]
fn the_action_depends_on_how_far_each_member_has_migrated() {
    let other_cluster = kvd_position(log(3, 2, (2, 9), "vvv"));
    let without_etcd = |id| Position { etcd: None, ..migrated(id) };
    for (exports, local, expected) in [
        ([unmigrated(1), unmigrated(2)], unmigrated(1), "LiftFence"),
        ([unmigrated(1), unmigrated(2)], migrated(3), "MoveBack"),
        ([migrated(1), migrated(2)], unmigrated(3), "LiftFence"),
        ([migrated(1), unmigrated(2)], migrated(1), "MoveBack"),
        ([migrated(1), migrated(2)], served(3, 2, 7), "Newer"),
        ([unmigrated(1), unmigrated(2)], etcd_position(log(1, 1, (3, 6), "vvv")), "Newer"),
        ([unmigrated(1), unmigrated(2)], etcd_position(log(4, 1, (2, 5), "vvv")), "DifferentCluster"),
        ([without_etcd(1), migrated(2)], migrated(2), "NoCluster"),
        ([served(1, 2, 7), migrated(2)], migrated(2), "Restore n1"),
        ([served(1, 2, 7), migrated(4)], served(1, 2, 7), "DifferentCluster"),
        ([served(1, 2, 7), unmigrated(2)], served(1, 2, 7), "DifferentCluster"),
        ([served(1, 3, 8), served(2, 2, 9)], served(2, 2, 9), "Restore n1"),
        ([served(1, 2, 8), served(2, 2, 9)], served(3, 2, 9), "Restore n2"),
        ([served(1, 2, 8), served(2, 2, 9)], served(3, 2, 10), "Newer"),
        ([served(1, 2, 7), served(2, 2, 9)], served(1, 2, 8), "Newer"),
        ([served(1, 2, 9), served(1, 2, 9)], served(1, 2, 9), "NoMajority"),
        ([served(1, 2, 8), served(1, 2, 9)], served(1, 2, 9), "ConflictingExports"),
        ([served(1, 2, 9), other_cluster.clone()], served(1, 2, 9), "TwoServedClusters"),
        ([served(1, 2, 9), served(2, 2, 9)], other_cluster, "TwoServedClusters"),
        ([served(1, 2, 9), served(2, 2, 9)], unmigrated(1), "UsedByEtcd"),
    ] {
        check(&exports, &fenced(local), expected);
    }
    check(
        &[unmigrated(1), unmigrated(2)],
        &LocalMember { wal: Wal::Outdated, ..fenced(unmigrated(1)) },
        "OutdatedWal",
    );
}

#[test]
fn a_majority_of_both_old_and_new_voters_is_required() {
    for (roles, present, local, expected) in [
        ("v", &[1][..], 1, "Restore"),
        ("vvvv", &[1, 2], 1, "NoMajority"),
        ("vvvl", &[1, 4], 1, "NoMajority"),
        ("vvvl", &[1, 2], 4, "NotVoter"),
        ("vvv", &[1, 4], 1, "NoMajority"),
        ("vvoi", &[1, 3], 1, "NoMajority"),
        ("vvoi", &[1, 4], 1, "NoMajority"),
        ("vvoi", &[1, 2], 4, "Restore"),
        ("vvoi", &[1, 3, 4], 3, "NotVoter"),
    ] {
        let position = |id| kvd_position(log(2, id, (2, 9), roles));
        let exports: Vec<_> = present.iter().copied().map(position).collect();
        check(&exports, &fenced(position(local)), expected);
    }
    let grown = kvd_position(log(2, 2, (2, 9), "vvvvv"));
    check(&[served(1, 2, 7), grown], &fenced(served(1, 2, 7)), "NoMajority");
}

#[test]
fn only_equal_states_get_the_same_token() {
    let mut exports = headers(&[served(1, 2, 8), served(2, 2, 9)]);
    let first = token(&exports);
    assert_eq!(first, token(&headers(&[served(3, 2, 9), served(1, 2, 8)])));
    assert_ne!(first, token(&headers(&[served(3, 2, 10), served(1, 2, 8)])));
    exports[1].snapshot.as_mut().unwrap().digest.push('1');
    assert_ne!(first, token(&exports));
}

#[test]
fn an_installed_state_is_replaced_only_until_etcd_has_used_it() {
    let same = [served(1, 2, 8), served(2, 2, 8)];
    let newer = [served(1, 2, 8), served(3, 2, 9)];
    for (exports, is_unused, wal, expected) in [
        (&same, true, Wal::Open, "Nothing"),
        (&same, false, Wal::Open, "Nothing"),
        (&same, true, Wal::Outdated, "Restore"),
        (&same, false, Wal::Fenced, "LiftFence"),
        (&newer, false, Wal::Fenced, "UsedByEtcd"),
        (&newer, true, Wal::Open, "Restore n3"),
        (&newer, false, Wal::Open, "UsedByEtcd"),
    ] {
        let receipt = Some(Receipt { token: token(&headers(&same)), replaced: served(1, 2, 8) });
        check(exports, &LocalMember { position: unmigrated(1), receipt, is_unused, wal }, expected);
    }
}

/// A member whose installed state, the etcd cluster `cluster`, has replaced `old` and is still unused.
fn installed(cluster: u128, old: Position) -> Position {
    let id = old.kvd.as_ref().unwrap().member;
    Position { etcd: Some(log(cluster, id, (1, 3), "vvv")), ..old }
}

#[test]
fn members_at_different_steps_agree_on_fresh_exports() {
    let unused = |cluster, id| installed(cluster, served(id, 5, 8));
    let used = |id| etcd_position(log(7, id, (2, 9), "vvv"));
    let swapped_again = Position { kvd: migrated(3).kvd, ..unused(7, 3) };
    let served_again = |id| kvd_position(log(3, id, (2, 9), "vvv"));
    for (exports, expected) in [
        ([served(1, 6, 9), unused(7, 2), unused(7, 3)], "kvd cluster 2 from n1"),
        ([served(1, 5, 7), served(2, 5, 7), unused(7, 3)], "kvd cluster 2 from n3"),
        ([unused(7, 1), unused(7, 2), unused(7, 3)], "kvd cluster 2 from n3"),
        ([unused(7, 1), unused(7, 2), unused(8, 3)], "kvd cluster 2 from n3"),
        ([served(1, 6, 9), used(2), unused(8, 3)], "kvd cluster 2 from n1"),
        ([served(1, 6, 9), used(2), used(3)], "etcd cluster 7"),
        ([unused(8, 1), used(2), used(3)], "etcd cluster 7"),
        ([unused(7, 1), used(2), used(3)], "etcd cluster 7"),
        ([unused(7, 1), unused(7, 2), swapped_again], "etcd cluster 7"),
        ([unused(7, 1), served_again(2), served_again(3)], "kvd cluster 3 from n3"),
    ] {
        let actual = match choose(&headers(&exports)).unwrap() {
            Target::Original(log) => format!("etcd cluster {}", log.cluster),
            Target::Converted(State { log, .. }) => {
                format!("kvd cluster {} from n{}", log.cluster, log.member)
            }
        };
        assert_eq!(actual, expected, "{exports:?}");
    }
    check(&[served(1, 6, 9), used(2), used(3)], &fenced(served(1, 6, 9)), "DifferentCluster");
    check(
        &[served(1, 6, 9), served(2, 6, 9), served_again(3)],
        &fenced(served(1, 6, 9)),
        "TwoServedClusters",
    );
}

#[test]
fn a_member_that_has_served_as_its_own_cluster_is_never_outvoted() {
    let forced = kvd_position(log(3, 1, (7, 20), "v"));
    let unused = |id| installed(7, served(id, 5, 8));
    for others in [[served(2, 6, 9), served(3, 6, 9)], [unused(2), unused(3)], [served(2, 6, 9), unused(3)]] {
        let exports = [forced.clone(), others[0].clone(), others[1].clone()];
        for local in &exports {
            check(&exports, &fenced(local.clone()), "TwoServedClusters");
        }
        assert!(choose(&headers(&others)).is_ok(), "{others:?}");
    }
    check(std::slice::from_ref(&forced), &fenced(forced.clone()), "Restore n1");
}

#[test]
fn clusters_with_separate_quorums_are_refused_at_every_step_of_their_rollbacks() {
    let forced = kvd_position(log(3, 1, (7, 20), "v"));
    let forced_and_installed = Position { etcd: Some(log(9, 1, (1, 1), "v")), ..forced.clone() };
    let forced_and_used = etcd_position(log(9, 1, (2, 4), "v"));
    let mut waiting_for_n2 = log(9, 1, (2, 5), "vv");
    waiting_for_n2.members[1].name.clear();
    let steps: [fn(u64) -> Position; 4] = [
        unmigrated,
        |id| served(id, 6, 9),
        |id| installed(7, served(id, 6, 9)),
        |id| etcd_position(log(7, id, (2, 9), "vvv")),
    ];
    for alone in [forced, forced_and_installed, forced_and_used, etcd_position(waiting_for_n2)] {
        for step in steps {
            let exports = [alone.clone(), step(2), step(3)];
            for local in &exports {
                check(&exports, &fenced(local.clone()), "TwoServedClusters");
            }
            // The absent n3 may have formed a quorum with n2.
            assert!(choose(&headers(&exports[..2])).is_err(), "{exports:?}");
            assert!(choose(&headers(&exports[1..])).is_ok(), "{exports:?}");
            // The majority cannot know of a member whose export is missing or stale, but that member can.
            check(&exports[1..], &fenced(alone.clone()), "TwoServedClusters");
            check(&[step(1), step(2)], &fenced(alone.clone()), "TwoServedClusters");
        }
    }
}

#[test]
fn a_cluster_that_needs_none_of_the_exported_majority_is_a_second_cluster() {
    let of_five = |id| kvd_position(log(2, id, (6, 9), "vvvvv"));
    let exports = [of_five(1), of_five(2), of_five(3), etcd_position(log(7, 4, (2, 9), "llvvv"))];
    check(&exports, &fenced(of_five(1)), "TwoServedClusters");
}

#[test]
fn exports_from_an_earlier_rollback_get_the_advice_to_export_again_first() {
    let current = kvd_position(log(3, 1, (2, 9), "vvv"));
    let refusal = choose(&headers(&[current, served(2, 6, 9), served(3, 6, 9)])).unwrap_err().to_string();
    assert!(refusal.find("export again").unwrap() < refusal.find("Choose the cluster").unwrap(), "{refusal}");
}

#[test]
fn a_rollback_that_renames_or_moves_members_does_not_make_them_a_second_cluster() {
    let changes: [fn(&mut Member); 2] =
        [|member| member.name.push('x'), |member| member.peer_urls[0].push('0')];
    for change in changes {
        let mut used = log(7, 3, (2, 9), "vvv");
        used.members.iter_mut().for_each(change);
        let exports = [served(1, 6, 9), served(2, 6, 8), etcd_position(used)];
        check(&exports, &fenced(served(2, 6, 8)), "Restore n1");
    }
}

#[test]
fn every_majority_derives_the_urls_at_which_the_members_reached_each_other() {
    let moved = |id, term| {
        let mut log = log(2, id, (term, 9), "vvv");
        for member in log.members.iter_mut().filter(|member| member.id != id) {
            member.moved_to = Some(format!("http://new{}:2380", member.id));
        }
        kvd_position(log)
    };
    let members = |positions: &[Position]| match choose(&headers(positions)).unwrap() {
        Target::Converted(state) => (state.initial_cluster(), state.token),
        Target::Original(_) => panic!("nothing is converted"),
    };
    let first = members(&[moved(1, 2), moved(2, 3)]);
    assert_eq!(first.0, "n1=http://new1:2380,n2=http://new2:2380,n3=http://new3:2380");
    assert_eq!(first, members(&[moved(3, 3), moved(1, 3), served(2, 2, 9)]));
    // Only n3 has reached the two members that moved, and its log is not the longest.
    let (listed, _) = members(&[served(1, 3, 10), served(2, 3, 10), moved(3, 3)]);
    assert_eq!(listed, "n1=http://new1:2380,n2=http://new2:2380,n3=http://n3:2380");
    // A lagging member has missed a `member update`.
    let mut updated = log(2, 1, (3, 10), "vvv");
    updated.members[0].peer_urls = vec!["http://updated:2380".to_owned()];
    for (lagging, n3) in [(served(2, 3, 9), "n3"), (moved(2, 3), "new3")] {
        let (listed, _) = members(&[kvd_position(updated.clone()), lagging]);
        assert_eq!(listed, format!("n1=http://updated:2380,n2=http://n2:2380,n3=http://{n3}:2380"));
    }
}
