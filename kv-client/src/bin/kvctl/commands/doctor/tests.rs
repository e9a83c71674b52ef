use std::io;

use super::*;

/// A healthy node, with 100 short durations in each histogram.
fn node(name: &str) -> NodeSample {
    let names = [times::SYNC, times::DELAY, times::QUORUM];
    let durations = Durations { counts: [vec![0, 100], vec![0; 20]].concat() };
    let after = NodeStatus {
        name: name.to_owned(),
        node_id: name.to_owned(),
        durations: names.map(|name| (name.to_owned(), durations.clone())).into(),
        ..NodeStatus::default()
    };
    NodeSample { before: NodeStatus::default(), after, local_clock_ms: 0..0 }
}

/// Adds many durations of about 30 ms to the histogram with this name.
fn add_slow_samples(node: &mut NodeSample, name: &str) {
    node.after.durations.get_mut(name).unwrap().counts[11] = 900;
}

fn cluster() -> [NodeSample; 3] {
    let mut nodes = ["n1", "n2", "n3"].map(node);
    let member = |name: &str| MemberStatus {
        name: name.to_owned(),
        node_id: name.to_owned(),
        voter: true,
        round_trip_micros: Some(200),
        ..MemberStatus::default()
    };
    nodes[0].after.role = Role::Leader;
    nodes[0].after.members = vec![member("n2"), member("n3")];
    nodes
}

fn problems(nodes: &[NodeSample]) -> Vec<String> {
    check_nodes(nodes).into_iter().map(|finding| finding.to_string()).collect()
}

#[test]
fn reports_the_cause_of_slow_writes() {
    assert_eq!(problems(&cluster()), Vec::<String>::new());
    let mut disk = cluster();
    add_slow_samples(&mut disk[1], times::SYNC);
    let found = problems(&disk);
    assert!(found.len() == 1 && found[0].starts_with("n2: the disk is slow"), "{found:?}");

    let mut network = cluster();
    network[0].after.members[1].round_trip_micros = Some(300_000);
    let found = problems(&network);
    assert!(found.len() == 1 && found[0].contains("the network between n1 and n3 is slow"), "{found:?}");

    add_slow_samples(&mut network[0], times::QUORUM);
    assert!(problems(&network)[1].contains("in the \"quorum\" stage"));

    // A node with too little CPU time also syncs and answers slowly. `doctor` must report only the lack
    // of CPU time, which causes the other symptoms.
    let mut starved = cluster();
    starved[0].after.members[1].round_trip_micros = Some(300_000);
    add_slow_samples(&mut starved[2], times::SYNC);
    add_slow_samples(&mut starved[2], times::DELAY);
    let found = problems(&starved);
    assert!(found.len() == 1 && found[0].contains("n3: the process gets too little CPU"), "{found:?}");
}

#[test]
fn latency_within_the_election_timeout_is_not_reported() {
    let cases = [("500ms", 19_000, 0), ("500ms", 150_000, 0), ("1s", 400_000, 0), ("500ms", 400_000, 3)];
    for (election_timeout, micros, expected) in cases {
        let mut nodes = cluster();
        for node in &mut nodes {
            node.after.shared_settings.insert("election-timeout".to_owned(), election_timeout.to_owned());
        }
        let leader = &mut nodes[0].after;
        for member in &mut leader.members {
            member.round_trip_micros = Some(micros);
        }
        let bucket = (0..20_usize).find(|bucket| 16_u64 << bucket >= micros).unwrap();
        leader.durations.get_mut(times::QUORUM).unwrap().counts[bucket] = 900;
        assert_eq!(problems(&nodes).len(), expected, "{micros} µs: {:?}", problems(&nodes));
    }
}

#[test]
fn free_space_is_judged_by_what_the_store_needs() {
    for (free_mib, store_mib, expected) in [(5000, 1, 0), (900, 1, 1), (5000, 3000, 1)] {
        let mut nodes = cluster();
        nodes[0].after.disk.size_bytes = 250 << 30;
        nodes[0].after.disk.free_bytes = free_mib << 20;
        nodes[0].after.store.bytes = store_mib << 20;
        assert_eq!(problems(&nodes).len(), expected);
    }
}

#[test]
fn reports_stalled_members_and_cluster_mismatches() {
    let mut nodes = cluster();
    let leader = &mut nodes[0];
    leader.after.members.iter_mut().for_each(|member| member.match_index = Some(10));
    leader.after.log.commit_index = 10;
    leader.before = leader.after.clone();
    assert_eq!(problems(&nodes), Vec::<String>::new(), "an idle cluster needs no progress");
    (nodes[0].after.log.commit_index, nodes[0].after.members[0].match_index) = (60, Some(59));
    let found = problems(&nodes);
    assert!(found.len() == 1 && found[0].starts_with("n3: is not making progress"), "{found:?}");

    (nodes[0].after.cluster_id, nodes[1].after.cluster_id) = (Some("a".into()), Some("b".into()));
    assert!(problems(&nodes)[0].contains("different clusters: a on n1, b on n2"));
}

#[test]
fn a_certificate_name_mismatch_is_not_reported_as_expiry() {
    for (reason, is_expired) in [("is not valid for name \"node.kvd\"", false), ("has expired", true)] {
        let error =
            io::Error::new(io::ErrorKind::InvalidData, format!("the certificate \"CN=node.kvd\" {reason}"));
        let address = "n1:7101".to_owned();
        let status = Err(NodeError { address: address.clone(), problem: Problem::Unreachable(error.into()) });
        let statuses = [StatusResult::new(address, status, Reachability::Direct)];
        for remedy in [diagnosis::remedy(&statuses), check_reachability(&statuses, &[]).remove(0).remedy] {
            assert_eq!(remedy.contains("expired"), is_expired, "{remedy}");
            assert_eq!(remedy.contains("--tls-verify-host"), !is_expired, "{remedy}");
        }
    }
}

#[test]
fn reports_mismatched_settings_with_their_values() {
    let mut nodes = cluster();
    for (node, value) in nodes.iter_mut().zip(["500ms", "500ms", "1s"]) {
        node.after.shared_settings.insert("election-timeout".to_owned(), value.to_owned());
    }
    let found = problems(&nodes);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].starts_with("--election-timeout differs: 500ms on n1, 500ms on n2, 1s on n3"));
}
