//! One interface to a running replica of either kind and either version.

use std::sync::Arc;

use kv_service_replica::{
    Application, Consistency, DiskReplica, Event, ExtraOptions, Options, ProposeError, ReadError, Replica,
    ReplicaBuilder, Simple, StartError,
};

use crate::applications::{Command, Database, Journal, OldJournal, Reply, Tail};
use crate::tally::Tally;

pub(crate) enum Node {
    OldInMemory(Replica<Simple<OldJournal>>),
    InMemory(Replica<Simple<Journal>>),
    OldOnDisk(DiskReplica<Database<1>>),
    OnDisk(DiskReplica<Database<2>>),
}

/// Evaluates an expression for the replica in a [`Node`], whose type differs between the variants.
macro_rules! with_replica {
    ($node:expr, $replica:ident => $body:expr) => {
        match $node {
            Node::OldInMemory($replica) => $body,
            Node::InMemory($replica) => $body,
            Node::OldOnDisk($replica) => $body,
            Node::OnDisk($replica) => $body,
        }
    };
}
pub(crate) use with_replica;

#[derive(Clone, Copy)]
pub(crate) struct Binary {
    pub(crate) is_on_disk: bool,
    pub(crate) is_upgraded: bool,
}

impl Node {
    pub(crate) async fn start(
        binary: Binary,
        options: Options,
        extra: ExtraOptions,
    ) -> Result<Self, StartError> {
        let file = options.dir.with_extension("db");
        match binary {
            Binary { is_on_disk: false, is_upgraded: false } => {
                builder(options, extra).start_state_machine(Simple::default()).await.map(Self::OldInMemory)
            }
            Binary { is_on_disk: false, is_upgraded: true } => {
                builder(options, extra).start_state_machine(Simple::default()).await.map(Self::InMemory)
            }
            Binary { is_on_disk: true, is_upgraded: false } => {
                builder(options, extra).start_on_disk(Database::open(file)).await.map(Self::OldOnDisk)
            }
            Binary { is_on_disk: true, is_upgraded: true } => {
                builder(options, extra).start_on_disk(Database::open(file)).await.map(Self::OnDisk)
            }
        }
    }

    pub(crate) async fn request(&self, command: Command) -> Result<Reply, ProposeError> {
        let old_id = command.id_for_old_binary().ok_or(ProposeError::TooNew { version: 1 });
        match self {
            Self::OldInMemory(replica) => replica.execute(&old_id?).await.map(Reply::Appended),
            Self::InMemory(replica) => replica.execute(&command).await,
            Self::OldOnDisk(replica) => replica.execute(&Command::Append(old_id?)).await,
            Self::OnDisk(replica) => replica.execute(&command).await,
        }
    }

    pub(crate) async fn tail(&self, consistency: Consistency) -> Result<Tail, ReadError> {
        match self {
            Self::OldInMemory(replica) => replica.read(consistency, |old| Tail::of(&old.0)).await,
            Self::InMemory(replica) => replica.read(consistency, |journal| Tail::of(&journal.ids)).await,
            Self::OldOnDisk(replica) => replica.read(consistency, |db| Tail::of(&db.journal.ids)).await,
            Self::OnDisk(replica) => replica.read(consistency, |db| Tail::of(&db.journal.ids)).await,
        }
    }

    pub(crate) async fn journal(&self, consistency: Consistency) -> Result<Journal, ReadError> {
        match self {
            Self::InMemory(replica) => replica.read(consistency, Journal::clone).await,
            Self::OnDisk(replica) => replica.read(consistency, |db| db.journal.clone()).await,
            Self::OldInMemory(_) | Self::OldOnDisk(_) => unreachable!("every schedule upgrades all replicas"),
        }
    }

    /// Counts the snapshots that the replica receives from a leader, until it ends.
    pub(crate) async fn count_snapshots(&self, tally: &Arc<Tally>) {
        match self {
            Self::OldInMemory(replica) => count_gaps(replica, tally).await,
            Self::InMemory(replica) => count_gaps(replica, tally).await,
            Self::OldOnDisk(replica) => count_restores(replica, Arc::clone(tally)).await,
            Self::OnDisk(replica) => count_restores(replica, Arc::clone(tally)).await,
        }
        std::future::pending().await
    }
}

/// The stream of events starts with the state, and repeats it whenever a snapshot has skipped commands.
async fn count_gaps<A: Application>(replica: &Replica<Simple<A>>, tally: &Tally) {
    let mut events = replica.events();
    events.next().await;
    while let Some(event) = events.next().await {
        if matches!(event, Event::State(..)) {
            tally.count("snapshots installed in memory");
        }
    }
}

async fn count_restores<const VERSION: u32>(replica: &DiskReplica<Database<VERSION>>, tally: Arc<Tally>) {
    _ = replica.read(Consistency::Serializable, |db| db.tally.set(tally).is_ok()).await;
}

fn builder(options: Options, extra: ExtraOptions) -> ReplicaBuilder {
    let mut builder = ReplicaBuilder::new(options);
    builder.extra = extra;
    builder
}
