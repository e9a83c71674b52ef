//! An in-process network for openraft. As in openraft's own benchmark, nodes call each other directly.

use std::sync::{Arc, Mutex};

use futures_util::{FutureExt, Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{RaftNetworkFactory, RaftNetworkV2};

use super::{Raft, Types};

type Answer<T> = Result<T, RPCError<Types>>;

/// How the leader sends entries. Pipelining hides network latency but needs an extra task per follower, so either mode
/// can be faster in-process.
#[derive(Clone, Copy)]
pub(crate) enum Replication {
    /// One request at a time, as in openraft's own benchmark.
    Sequential,
    /// A stream of requests, as openraft's guide recommends.
    Pipelined,
}

impl Replication {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Sequential => "sequential",
            Self::Pipelined => "pipelined",
        }
    }
}

#[derive(Clone)]
pub(super) struct Network {
    /// Indexed by node id.
    nodes: Arc<Mutex<Vec<Raft>>>,
    replication: Replication,
}

impl Network {
    pub(super) fn new(replication: Replication) -> Self {
        Self { nodes: Arc::default(), replication }
    }

    pub(super) fn set_nodes(&self, nodes: Vec<Raft>) {
        *self.nodes.lock().expect("no task panics") = nodes;
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _node: &()) -> Connection {
        let peer = self.nodes.lock().expect("no task panics")[target as usize].clone();
        Connection { peer, replication: self.replication }
    }
}

pub(super) struct Connection {
    peer: Raft,
    replication: Replication,
}

fn stopped(error: impl std::error::Error + 'static) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Answer<AppendResult<Types>> {
        self.peer.append_entries(request).await.map_err(stopped)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Answer<BoxStream<'s, Answer<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        match self.replication {
            Replication::Sequential => stream_append_sequential(self, requests, option),
            Replication::Pipelined => {
                let answers = self.peer.stream_append(requests).map(|answer| answer.map_err(stopped));
                std::future::ready(Ok(answers.boxed())).boxed()
            }
        }
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _option: RPCOption) -> Answer<VoteResponse<Types>> {
        self.peer.vote(request).await.map_err(stopped)
    }

    async fn full_snapshot(
        &mut self,
        _vote: VoteOf<Types>,
        _snapshot: SnapshotOf<Types, ()>,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        unreachable!("snapshots are off")
    }
}
