//! Tests the node through the interface that its two products use.

#[path = "../../../testkit/addresses.rs"]
mod addresses;
mod cluster;
mod outvoting;
mod recovery_check;

use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::types::NodeId;

fn id(number: u64) -> NodeId {
    NodeId::new(number).expect("ids start at 1")
}

fn voter(number: u64) -> Member {
    Member {
        id: id(number),
        role: MemberRole::Voter,
        newest_version: 1,
        name: format!("n{number}"),
        peer_address: format!("n{number}:1"),
        client_address: format!("n{number}:2"),
    }
}

fn voters(count: u64) -> Configuration {
    Configuration::new(1, (1..=count).map(voter).collect()).expect("the members are distinct")
}
