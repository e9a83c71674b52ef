//! Derives a node's handshake data and bootstrap rules from its membership settings ([`MembershipConfig`]).

use raft_net::Local;

use super::roster::{Applicant, Port};
use crate::config::MembershipConfig;
use crate::node::bootstrap::{RemedyTexts, Rules, Statement};
use crate::remedies;
use crate::{CLUSTER_VERSION, INITIAL_CLUSTER_VERSION};

/// etcd's default for `--initial-cluster-token`.
const DEFAULT_TOKEN: &str = "etcd-cluster";

impl MembershipConfig {
    pub(crate) fn applicant(&self, local: &Local) -> Applicant {
        Applicant {
            id: local.node_id,
            name: local.name.clone(),
            newest_version: CLUSTER_VERSION,
            peer: Port { address: local.peer_address.clone(), urls: self.peer_urls.clone() },
            client: Port { address: local.client_address.clone(), urls: self.client_urls.clone() },
        }
    }

    /// The highest cluster version at which this node may create a cluster.
    pub(crate) const fn bootstrap_version(&self) -> u32 {
        if self.upgrade_trial { INITIAL_CLUSTER_VERSION } else { CLUSTER_VERSION }
    }

    pub(crate) const fn rules(&self) -> Rules {
        if self.follows_etcd_rules {
            Rules::added_first(CLUSTER_VERSION)
        } else if self.has_machines {
            // With `--machines`, a node is named after its address, which can change.
            Rules::unique_name(CLUSTER_VERSION)
        } else {
            Rules::fixed_name(CLUSTER_VERSION)
        }
    }

    pub(crate) const fn remedies(&self) -> &'static RemedyTexts {
        if self.follows_etcd_rules { remedies::ETCD } else { remedies::KVD }
    }

    /// Adds the cluster token to this node's handshake.
    pub(crate) fn add_token(&self, mut local: Local) -> Local {
        Statement::add_all(&mut local, token_statement(self.token.as_deref()));
        local
    }
}

pub(crate) fn token_statement(token: Option<&str>) -> Option<Statement> {
    token.filter(|token| *token != DEFAULT_TOKEN).map(|token| Statement::Token(format!("{token:?}")))
}
