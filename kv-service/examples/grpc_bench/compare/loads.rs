//! The workloads under which kvd and etcd are compared.

use std::time::Duration;

use anyhow::Result;
use tokio::task::JoinSet;

use super::callers::{self, CALLERS, Caller};
use super::tally::{Tally, Window};
use super::watchers;
use crate::cluster::{Cluster, Roles};
use crate::endpoint::Endpoint;

const CONNECTIONS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Load {
    Put,
    Get,
    PutAll,
    GetAll,
    OnePut,
    OnePutFollower,
    OneGet,
    Watchers,
    Quiet,
}

impl Load {
    pub(super) fn title(self, noisy: bool) -> String {
        let title = match self {
            Self::Put => "puts at the leader",
            Self::Get => "gets at the leader",
            Self::PutAll => "puts over all nodes",
            Self::GetAll => "gets over all nodes",
            Self::OnePut => "one caller's puts",
            Self::OnePutFollower => "one caller's puts at a follower",
            Self::OneGet => "one caller's gets",
            Self::Watchers => "events for 1,000 watchers",
            Self::Quiet => "quiet client",
        };
        format!("{title}{}", if noisy { ", beside noise" } else { "" })
    }

    /// Returns the addresses that the load calls. If the leader is among them, it is the first.
    pub(super) fn nodes(self, cluster: &Cluster, roles: &Roles) -> Vec<String> {
        match self {
            Self::Put | Self::Get | Self::OnePut | Self::OneGet | Self::Quiet => vec![roles.leader.clone()],
            Self::OnePutFollower => vec![roles.follower.clone()],
            Self::PutAll | Self::GetAll | Self::Watchers => {
                let mut nodes: Vec<_> = cluster.addresses().map(str::to_owned).collect();
                nodes.sort_by_key(|node| *node != roles.leader);
                nodes
            }
        }
    }

    /// Starts the clients, which end soon after the window.
    pub(super) async fn start(
        self,
        nodes: &[Endpoint],
        duration: Duration,
    ) -> Result<(Window, JoinSet<Tally>)> {
        let window = Window::after_warm_up(duration);
        let spawn = |count: usize, caller: fn(usize) -> Caller| {
            let connections = nodes.iter().cycle().take(count.min(CONNECTIONS)).enumerate();
            let share = |first| (first..count).step_by(CONNECTIONS).map(caller).collect();
            connections.map(|(first, node)| callers::run(node.clone(), share(first), window)).collect()
        };
        let clients = match self {
            Self::Put | Self::PutAll => spawn(CALLERS, Caller::puts),
            Self::Get | Self::GetAll => spawn(CALLERS, Caller::gets),
            Self::OnePut | Self::OnePutFollower => spawn(1, Caller::puts),
            Self::OneGet => spawn(1, Caller::gets),
            Self::Quiet => JoinSet::from_iter([callers::run_quiet(nodes[0].clone(), window)]),
            Self::Watchers => return watchers::start(nodes, duration).await,
        };
        Ok((window, clients))
    }
}
