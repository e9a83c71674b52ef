//! Decides whether a new node creates a cluster. The decision is a pure function of its inputs.
//!
//! Invariant (one-founder): of all nodes with the same `--join` list, only one writes a first
//! configuration. That node is the founder: the node whose listed address is the first in sorted
//! order. The founder waits until all listed nodes are connected. Each listed node must have
//! reported its id, must have the same list, and must not belong to a cluster yet. If a listed node
//! belongs to a cluster, no node creates a new cluster.
//!
//! Nodes with different lists cannot create two clusters that have a node in common, because a
//! founder waits until all listed nodes report the same list.
//!
//! A node with `--join-existing` removes itself from its list, so it creates no cluster. A founder that lists
//! such a node creates no cluster either, because its list differs from that node's list.

use std::collections::BTreeMap;
use std::fmt;

use raft_core::configuration::{Configuration, ConfigurationError, Member, MemberRole};
use raft_core::types::{ClusterId, NodeId};

use crate::replica::remedies::{PUT_BACK, REPLACE};

/// The description of itself that a node sends to other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Introduction {
    pub(crate) id: NodeId,
    /// The newest cluster version that the node is known to support.
    pub(crate) newest_version: u32,
    pub(crate) name: String,
    pub(crate) peer_address: String,
    pub(crate) client_address: String,
    /// The peer addresses of the `--join` list. The list contains the node's own address only if
    /// the node can create a cluster.
    pub(crate) join: Vec<String>,
    /// What else must be equal on all nodes of a new cluster: the token, and the restored snapshot.
    pub(crate) conditions: Vec<String>,
    pub(crate) cluster_id: Option<ClusterId>,
}

/// The state of the connection to a node in the `--join` list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    /// The node has not answered yet, or its connection broke after an answer.
    Dialing,
    /// The last attempt to contact the node has failed, for example because the connection was refused.
    Silent {
        /// The error of the last attempt to contact the node.
        why: String,
    },
    /// The node has answered and is connected.
    Met {
        /// The node's description of itself.
        introduction: Introduction,
        /// The reason why the listed node does not accept this node as a member, or `None` if it has no
        /// objection.
        objection: Option<String>,
    },
}

/// The decision of a new node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The node must write this first configuration.
    Found(Configuration),
    /// The node must not write a configuration yet.
    Wait(Reason),
}

/// Why a new node does not create a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Reason {
    #[error(
        "node {peer} at {address} belongs to cluster {cluster_id}, but this node is not a member of it. It serves no \
         requests until it is added. If it is new, run kvctl member add. If it is a member that has lost its data folder, \
         {PUT_BACK} {REPLACE}. The reason from that node: {objection}"
    )]
    Stranger { peer: Label, address: String, cluster_id: ClusterId, objection: String },
    #[error(
        "node {peer} at {address} belongs to cluster {cluster_id}, which lists this node: waiting for the leader to \
         connect"
    )]
    Expected { peer: Label, address: String, cluster_id: ClusterId },
    #[error("the node listed as {address} has not answered yet")]
    Asking { address: String },
    #[error(
        "the node listed as {address} does not answer ({why}): start it, or correct --join on every node"
    )]
    Silent { address: String, why: String },
    #[error(
        "this node was started with --join-existing, but none of the listed nodes that answer belongs to a cluster: it \
         serves no requests until it is added with kvctl member add"
    )]
    JoinsExisting,
    #[error(
        "node {peer} at {address} has another --join list: {} (this node: {}): use the same list on every node",
        .found.join(", "), .expected.join(", ")
    )]
    OtherList { peer: Label, address: String, found: Vec<String>, expected: Vec<String> },
    #[error(
        "node {peer} answers at {address}, but reports {found} as its address: correct its --peer or --advertise-peer, \
         or --join on every node"
    )]
    OtherAddress { peer: Label, address: String, found: String },
    #[error(
        "node {peer} at {address} starts {}, but this node starts {}: use the same cluster token on every node, and \
         restore the same file with the same options on all of them or on none",
        listed(.found), listed(.expected)
    )]
    OtherConditions { peer: Label, address: String, found: Vec<String>, expected: Vec<String> },
    #[error(
        "the node at {address} belongs to a cluster that does not list this restored node. If that lasts, stop and \
         restore all members, or empty this node's data folder and add it as a new member"
    )]
    NotRestored { address: String },
    #[error("{first} and {second} are addresses of the same node, {id}: correct --join on every node")]
    SameNode { id: NodeId, first: String, second: String },
    /// The nodes do not form a valid configuration. For example, two nodes have the same name.
    #[error("the listed nodes cannot form a cluster: {source}; correct their --name")]
    Members { source: ConfigurationError },
    #[error(
        "waiting for the node at {founder} to create the cluster, because its address is the first in sorted order"
    )]
    Founder { founder: String },
}

fn listed(conditions: &[String]) -> String {
    if conditions.is_empty() { "without a token or a snapshot".to_owned() } else { conditions.join(" and ") }
}

impl Reason {
    /// Whether the wait ends only after an action of the operator.
    pub(crate) const fn wants_an_operator(&self) -> bool {
        !matches!(
            self,
            Self::Expected { .. } | Self::Asking { .. } | Self::Silent { .. } | Self::Founder { .. }
        )
    }
}

/// A node's name and id, for messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    name: String,
    id: NodeId,
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.id)
    }
}

impl Introduction {
    fn label(&self) -> Label {
        Label { name: self.name.clone(), id: self.id }
    }

    fn member(&self) -> Member {
        Member {
            id: self.id,
            role: MemberRole::Voter,
            newest_version: self.newest_version,
            name: self.name.clone(),
            peer_address: self.peer_address.clone(),
            client_address: self.client_address.clone(),
        }
    }
}

/// Decides whether the node `own` creates a cluster. `own.join` must be sorted. `contacts` contains
/// the state of the connection to every other address in `own.join`.
pub(crate) fn decide(own: &Introduction, contacts: &BTreeMap<String, Contact>) -> Decision {
    match why_not(own, contacts) {
        Some(reason) => Decision::Wait(reason),
        None => found(own, contacts),
    }
}

fn found(own: &Introduction, contacts: &BTreeMap<String, Contact>) -> Decision {
    let members: Vec<_> =
        met(contacts).map(|(_, peer, _)| peer).chain([own]).map(Introduction::member).collect();
    let version = members.iter().map(|member| member.newest_version).fold(own.newest_version, u32::min);
    match Configuration::new(version, members) {
        Ok(configuration) => Decision::Found(configuration),
        Err(source) => Decision::Wait(Reason::Members { source }),
    }
}

fn why_not(own: &Introduction, contacts: &BTreeMap<String, Contact>) -> Option<Reason> {
    cluster_there(contacts)
        .or_else(|| (!own.join.contains(&own.peer_address)).then_some(Reason::JoinsExisting))
        .or_else(|| met(contacts).find_map(|(address, peer, _)| mismatch(own, address, peer)))
        .or_else(|| same_node(own, contacts))
        .or_else(|| out_of_reach(own, contacts))
        .or_else(|| other_founder(own))
}

fn met(
    contacts: &BTreeMap<String, Contact>,
) -> impl Iterator<Item = (&String, &Introduction, Option<&String>)> {
    contacts.iter().filter_map(|(address, contact)| match contact {
        Contact::Met { introduction, objection } => Some((address, introduction, objection.as_ref())),
        Contact::Dialing | Contact::Silent { .. } => None,
    })
}

/// Returns a reason to wait if a listed node already belongs to a cluster. If there are several
/// reasons, prefers [`Reason::Stranger`], because that reason needs an action of the operator.
fn cluster_there(contacts: &BTreeMap<String, Contact>) -> Option<Reason> {
    let mut expected = None;
    for (address, peer, objection) in met(contacts) {
        let Some(cluster_id) = peer.cluster_id else { continue };
        let (address, peer) = (address.clone(), peer.label());
        match objection {
            Some(objection) => {
                let objection = objection.clone();
                return Some(Reason::Stranger { peer, address, cluster_id, objection });
            }
            None => expected = Some(Reason::Expected { peer, address, cluster_id }),
        }
    }
    expected
}

fn mismatch(own: &Introduction, address: &str, peer: &Introduction) -> Option<Reason> {
    let mut found = peer.join.clone();
    found.sort();
    if found != own.join {
        let (peer, address, expected) = (peer.label(), address.to_owned(), own.join.clone());
        return Some(Reason::OtherList { peer, address, found, expected });
    }
    if peer.conditions != own.conditions {
        let (found, expected) = (peer.conditions.clone(), own.conditions.clone());
        return Some(Reason::OtherConditions {
            peer: peer.label(),
            address: address.to_owned(),
            found,
            expected,
        });
    }
    (peer.peer_address != address).then(|| Reason::OtherAddress {
        peer: peer.label(),
        address: address.to_owned(),
        found: peer.peer_address.clone(),
    })
}

fn same_node(own: &Introduction, contacts: &BTreeMap<String, Contact>) -> Option<Reason> {
    let mut seen = BTreeMap::from([(own.id, &own.peer_address)]);
    met(contacts).find_map(|(address, peer, _)| {
        let first = seen.insert(peer.id, address)?;
        Some(Reason::SameNode { id: peer.id, first: first.clone(), second: address.clone() })
    })
}

/// Returns a reason to wait if this node still needs the answer of a listed node. The founder (the node that
/// creates the cluster) needs the answers of all nodes. The other nodes need only the answer of the founder.
fn out_of_reach(own: &Introduction, contacts: &BTreeMap<String, Contact>) -> Option<Reason> {
    let founder = founder(own);
    let founds = *founder == own.peer_address;
    let needed =
        own.join.iter().filter(|address| **address != own.peer_address && (founds || *address == founder));
    needed.into_iter().find_map(|address| match contacts.get(address) {
        Some(Contact::Met { .. }) => None,
        Some(Contact::Silent { why }) => Some(Reason::Silent { address: address.clone(), why: why.clone() }),
        Some(Contact::Dialing) | None => Some(Reason::Asking { address: address.clone() }),
    })
}

fn other_founder(own: &Introduction) -> Option<Reason> {
    let founder = founder(own);
    (*founder != own.peer_address).then(|| Reason::Founder { founder: founder.clone() })
}

fn founder(own: &Introduction) -> &String {
    own.join.iter().min().unwrap_or(&own.peer_address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CLUSTER_VERSION;

    const LIST: [&str; 3] = ["a:1", "b:1", "c:1"];

    fn node(number: u64) -> Introduction {
        let at = usize::try_from(number - 1).unwrap();
        Introduction {
            newest_version: CLUSTER_VERSION,
            id: NodeId::new(number).unwrap(),
            name: format!("n{number}"),
            peer_address: LIST[at].to_owned(),
            client_address: format!("client-{number}:1"),
            join: LIST.map(str::to_owned).to_vec(),
            conditions: Vec::new(),
            cluster_id: None,
        }
    }

    fn met(introduction: Introduction) -> Contact {
        Contact::Met { introduction, objection: None }
    }

    fn silent() -> Contact {
        Contact::Silent { why: "connection refused".to_owned() }
    }

    /// Returns the decision of node `own`. `others` holds the state of its connections to the other
    /// two nodes.
    fn decision(own: u64, others: [Contact; 2]) -> Decision {
        let own = node(own);
        let addresses = LIST.iter().filter(|address| **address != own.peer_address);
        decide(&own, &addresses.map(|address| (*address).to_owned()).zip(others).collect())
    }

    fn reason(own: u64, others: [Contact; 2]) -> Reason {
        match decision(own, others) {
            Decision::Wait(reason) => reason,
            Decision::Found(configuration) => panic!("creates a cluster: {configuration:?}"),
        }
    }

    #[test]
    fn the_founder_creates_the_cluster_when_all_listed_nodes_have_answered() {
        let Decision::Found(configuration) = decision(1, [met(node(2)), met(node(3))]) else {
            panic!("no cluster is created");
        };
        let members: Vec<_> = configuration.members().iter().map(|member| &member.client_address).collect();
        assert_eq!(members, ["client-1:1", "client-2:1", "client-3:1"]);
        assert!(configuration.members().iter().all(|member| member.role == MemberRole::Voter));
        assert_eq!(configuration.cluster_version(), CLUSTER_VERSION);
    }

    #[test]
    fn a_new_cluster_has_the_version_of_its_oldest_program() {
        let old = Introduction { newest_version: 1, ..node(3) };
        let Decision::Found(configuration) = decision(1, [met(node(2)), met(old)]) else {
            panic!("no cluster is created");
        };
        assert_eq!(configuration.cluster_version(), 1);
    }

    #[test]
    fn a_single_listed_node_creates_its_cluster_at_once() {
        let own = Introduction { join: vec!["a:1".to_owned()], ..node(1) };
        assert!(matches!(decide(&own, &BTreeMap::new()), Decision::Found(_)));
    }

    #[test]
    fn no_cluster_is_created_with_a_node_that_does_not_list_itself() {
        let others = || LIST[1..].iter().map(|address| (*address).to_owned()).collect();
        let joining = Introduction { join: others(), ..node(1) };
        let alike = |number| Introduction { join: others(), ..node(number) };
        let contacts = BTreeMap::from([("b:1".to_owned(), met(alike(2))), ("c:1".to_owned(), met(alike(3)))]);
        assert_eq!(decide(&joining, &contacts), Decision::Wait(Reason::JoinsExisting));
        let joining = Introduction { join: vec!["a:1".to_owned(), "b:1".to_owned()], ..node(3) };
        let found = reason(1, [met(node(2)), met(joining)]);
        assert!(matches!(found, Reason::OtherList { .. }), "{found}");
    }

    #[test]
    fn only_the_first_node_of_the_list_creates_a_cluster() {
        for (own, others) in [(2, [met(node(1)), met(node(3))]), (3, [met(node(1)), met(node(2))])] {
            assert_eq!(reason(own, others), Reason::Founder { founder: "a:1".to_owned() });
        }
    }

    #[test]
    fn no_cluster_is_created_while_a_listed_node_does_not_answer() {
        let waiting = reason(1, [met(node(2)), silent()]);
        assert!(matches!(&waiting, Reason::Silent { address, .. } if address == "c:1"), "{waiting}");
        let waiting = reason(1, [met(node(2)), Contact::Dialing]);
        assert_eq!(waiting, Reason::Asking { address: "c:1".to_owned() });
        let waiting = reason(2, [silent(), met(node(3))]);
        assert!(matches!(&waiting, Reason::Silent { address, .. } if address == "a:1"), "{waiting}");
        let waiting = reason(2, [met(node(1)), silent()]);
        assert_eq!(
            waiting,
            Reason::Founder { founder: "a:1".to_owned() },
            "the other nodes need only the founder"
        );
    }

    #[test]
    fn no_cluster_is_created_if_a_listed_node_already_belongs_to_one() {
        let member = Introduction { cluster_id: Some(ClusterId(7)), ..node(3) };
        for (own, other) in [(1, met(node(2))), (1, silent()), (2, silent()), (2, met(node(1)))] {
            let found = reason(own, [other, met(member.clone())]);
            assert!(matches!(found, Reason::Expected { cluster_id: ClusterId(7), .. }), "{found}");
        }
        let objection = "the node is not a member".to_owned();
        let objecting = Contact::Met { introduction: member, objection: Some(objection.clone()) };
        let expecting = met(Introduction { cluster_id: Some(ClusterId(7)), ..node(2) });
        let found = reason(1, [expecting, objecting]);
        assert!(matches!(&found, Reason::Stranger { objection: told, .. } if *told == objection), "{found}");
    }

    #[test]
    fn no_cluster_is_created_while_the_lists_differ() {
        let other = Introduction { join: vec!["a:1".to_owned(), "b:1".to_owned()], ..node(2) };
        for own in [1, 3] {
            let others = if own == 1 {
                [met(other.clone()), met(node(3))]
            } else {
                [met(node(1)), met(other.clone())]
            };
            assert!(matches!(reason(own, others), Reason::OtherList { .. }));
        }
        let reversed = Introduction { join: node(2).join.into_iter().rev().collect(), ..node(2) };
        assert!(
            matches!(decision(1, [met(reversed), met(node(3))]), Decision::Found(_)),
            "the order of the list has no effect"
        );
    }

    #[test]
    fn no_cluster_is_created_if_an_address_belongs_to_another_node() {
        let found = reason(1, [met(node(3)), met(node(3))]);
        assert!(matches!(found, Reason::OtherAddress { .. }), "{found}");
        let copy = Introduction { id: node(2).id, ..node(3) };
        let found = reason(1, [met(node(2)), met(copy)]);
        assert!(matches!(found, Reason::SameNode { .. }), "{found}");
        let own_copy = Introduction { id: node(1).id, ..node(3) };
        let found = reason(1, [met(node(2)), met(own_copy)]);
        assert!(matches!(found, Reason::SameNode { .. }), "{found}");
    }

    #[test]
    fn no_cluster_is_created_while_two_nodes_have_the_same_name() {
        let namesake = Introduction { name: "n2".to_owned(), ..node(3) };
        let found = reason(1, [met(node(2)), met(namesake)]);
        assert!(matches!(found, Reason::Members { source: ConfigurationError::Name { .. } }), "{found}");
    }
}
