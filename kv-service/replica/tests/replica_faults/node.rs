//! One interface to a running replica of either kind and either version.

use std::time::Duration;

use kv_service_replica::{
    Application, Consistency, DiskReplica, Event, ExtraOptions, Options, ProposeError, ReadError, Replica,
    ReplicaBuilder, Simple, StartError,
};
use tokio::time::sleep;

use crate::Violation;
use crate::applications::{Command, Database, Journal, OldJournal, Reply, Tables, Tail};
use crate::corruption::Corruption;
use crate::encoding::Stored;
use crate::tally::Tally;

pub(crate) enum Node {
    OldInMemory(Replica<Simple<Stored<OldJournal>>>),
    InMemory(Replica<Simple<Stored<Journal>>>),
    OldOnDisk(DiskReplica<Database<1>>, Tables),
    OnDisk(DiskReplica<Database<2>>, Tables),
}

/// Evaluates an expression for the replica in a [`Node`], whose type differs between the variants.
macro_rules! with_replica {
    ($node:expr, $replica:ident => $body:expr) => {
        match $node {
            Node::OldInMemory($replica) => $body,
            Node::InMemory($replica) => $body,
            Node::OldOnDisk($replica, _) => $body,
            Node::OnDisk($replica, _) => $body,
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
                let database = Database::open(file);
                let tables = database.tables.clone();
                Ok(Self::OldOnDisk(builder(options, extra).start_on_disk(database).await?, tables))
            }
            Binary { is_on_disk: true, is_upgraded: true } => {
                let database = Database::open(file);
                let tables = database.tables.clone();
                Ok(Self::OnDisk(builder(options, extra).start_on_disk(database).await?, tables))
            }
        }
    }

    pub(crate) async fn request(&self, command: Command) -> Result<Reply, ProposeError> {
        let old_id = command.id_for_old_binary().ok_or(ProposeError::TooNew { version: 1 });
        match self {
            Self::OldInMemory(replica) => replica.execute(&Stored(old_id?)).await.map(Reply::Appended),
            Self::InMemory(replica) => replica.execute(&Stored(command)).await,
            Self::OldOnDisk(replica, _) => replica.execute(&Stored(Command::Append(old_id?))).await,
            Self::OnDisk(replica, _) => replica.execute(&Stored(command)).await,
        }
    }

    pub(crate) async fn tail(&self, consistency: Consistency) -> Result<Tail, ReadError> {
        match self {
            Self::OldInMemory(replica) => replica.read(consistency, |old| old.0.tail()).await,
            Self::InMemory(replica) => replica.read(consistency, |journal| journal.0.old.tail()).await,
            Self::OldOnDisk(replica, _) => replica.read(consistency, |db| db.tables.lock().old.tail()).await,
            Self::OnDisk(replica, _) => replica.read(consistency, |db| db.tables.lock().old.tail()).await,
        }
    }

    pub(crate) async fn journal(&self, consistency: Consistency) -> Result<Journal, ReadError> {
        match self {
            Self::InMemory(replica) => replica.read(consistency, |journal| journal.0.clone()).await,
            Self::OnDisk(replica, _) => replica.read(consistency, |db| db.tables.lock().clone()).await,
            Self::OldInMemory(_) | Self::OldOnDisk(..) => {
                unreachable!("every schedule upgrades all replicas")
            }
        }
    }

    pub(crate) async fn corruption(&self) -> Corruption {
        self.with_state(|state| state.corruption).await
    }

    /// Returns whether the state had the corruption `from`.
    pub(crate) async fn replace_corruption(&self, from: Corruption, to: Corruption) -> bool {
        let replace = move |state: &mut OldJournal| {
            let is_expected = state.corruption == from;
            if is_expected {
                state.corruption = to;
            }
            is_expected
        };
        self.with_state(replace).await
    }

    /// Bypasses the replica's guards. Never returns if the replica has stopped.
    async fn with_state<R: Send + 'static>(
        &self,
        access: impl FnOnce(&mut OldJournal) -> R + Copy + Send + 'static,
    ) -> R {
        loop {
            let result = match self {
                Self::OldInMemory(replica) => replica.node().maintain(move |old| access(&mut old.0.0)).await,
                Self::InMemory(replica) => replica.node().maintain(move |new| access(&mut new.0.0.old)).await,
                Self::OldOnDisk(_, tables) | Self::OnDisk(_, tables) => Some(access(&mut tables.lock().old)),
            };
            match result {
                Some(result) => return result,
                None => sleep(Duration::from_millis(1)).await,
            }
        }
    }

    /// Counts the snapshots that the replica receives from a leader, until it ends.
    pub(crate) async fn count_snapshots(&self, tally: &Tally) {
        let event = match self {
            Self::OldInMemory(_) | Self::InMemory(_) => "snapshots installed in memory",
            Self::OldOnDisk(..) | Self::OnDisk(..) => "snapshots installed in a database",
        };
        let watch = |state: &mut OldJournal| std::mem::replace(&mut state.is_watched, true);
        self.with_state(watch).await;
        loop {
            sleep(Duration::from_millis(100)).await;
            if !self.with_state(watch).await {
                tally.count(event);
            }
        }
    }

    /// Follows the replica's events until it stops.
    pub(crate) async fn check_events(&self) -> Result<(), Violation> {
        match self {
            Self::OldInMemory(replica) => check_events(replica, |old| old.0.corruption).await,
            Self::InMemory(replica) => check_events(replica, |new| new.0.old.corruption).await,
            Self::OldOnDisk(..) | Self::OnDisk(..) => Ok(()),
        }
    }
}

async fn check_events<A: Application>(
    replica: &Replica<Simple<A>>,
    corruption: fn(&A) -> Corruption,
) -> Result<(), Violation> {
    let mut events = replica.events();
    while let Some(event) = events.next().await {
        if let Event::State(index, state) = event
            && corruption(&state) == Corruption::Outvoted
        {
            let detail = format!("`events` has yielded the outvoted state of entry {index}");
            return Err(Violation { rule: "WrongStateIsSilent", detail });
        }
    }
    Ok(())
}

fn builder(options: Options, extra: ExtraOptions) -> ReplicaBuilder {
    let mut builder = ReplicaBuilder::new(options);
    builder.extra = extra;
    builder
}
