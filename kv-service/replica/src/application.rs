//! The [`Application`] trait for in-memory state, and [`Simple`], which adapts it to raft-core's
//! [`StateMachine`].

use std::any::Any;
use std::io::Read;
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft_core::block::{Block, EntryKind};
use raft_core::configuration::Configuration;
use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, Digester, StateMachine};

use super::commands::{self, Codec, decode_error};
use super::comparison::sample;
use super::encodable::Encodable;
use super::ending::panic_message;
use super::frozen_state::snapshot_view;
use super::old_version::{Native, OldVersion, StateCodec};
use super::schemas::Reflection;
use super::shape::Shapes;
use super::state_copy::StateCopy;
use super::state_stream::StateReader;
use super::versions;

/// The state of an application. Commands change the state one at a time. Applying a command must be
/// deterministic: replies and changes depend only on the state and the command, and not on clocks or random
/// numbers.
///
/// The state and the commands derive serde's `Serialize` and `Deserialize`, or choose [their own encoding](Encodable).
///
/// Commands and reads wait while the replica encodes the state for a snapshot, or clones it for a
/// [digest](Self::state_digest). For a large state, see [`CLONES_ARE_INDEPENDENT`](Self::CLONES_ARE_INDEPENDENT).
pub trait Application: Clone + Encodable + Send + 'static {
    /// The type of the commands that change the state.
    type Command: Encodable;

    /// The type of the replies to commands.
    type Reply: Send + 'static;

    /// Applies a command. To reject it, return a reply that describes the error.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// The application version. Increment it whenever the commands, the state's fields or the behaviour of `apply`
    /// change, and implement [`old_version`](Self::old_version). A cluster starts at version 1, and moves to a newer
    /// version once all members support it.
    const VERSION: u32 = 1;

    /// Declares that applying commands never changes an earlier clone of the state. Snapshots and backups are then encoded
    /// from a clone in the background, so commands wait only for `clone`.
    ///
    /// Set it for a large state whose clones are cheap, because they share immutable data through `Arc`, `bytes::Bytes` or
    /// a persistent map. It is false for serialized data behind `Arc<Mutex<_>>`, which the
    /// simulation detects. A replica that sees such a clone change discards the snapshot.
    const CLONES_ARE_INDEPENDENT: bool = false;

    /// Applies a command with the semantics of `version`, the cluster's version when the command was proposed. Around an
    /// upgrade, an old-version command may appear in the log after new-version commands.
    ///
    /// The replica always calls this method rather than `apply`. Override it when a command's behaviour changes between
    /// versions, and have `apply` delegate to it with `VERSION`.
    fn apply_at(&mut self, version: u32, command: Self::Command) -> Self::Reply {
        _ = version;
        self.apply(command)
    }

    /// Returns the conversions for a version below [`VERSION`](Self::VERSION), or `None` if the binary no longer supports
    /// it. A command or snapshot with an unsupported version stops the replica.
    #[must_use]
    fn old_version(version: u32) -> Option<OldVersion<Self>> {
        _ = version;
        None
    }

    /// Returns the digest that replicas compare to detect divergence while the cluster is at `version`, or `None` to
    /// skip the comparison. Runs in the background on a clone. Equal states must have the same digest in every binary
    /// that supports `version`. If the replica finds that they do not, it stops comparing, and reports
    /// that in [`problem`](super::Replica::problem). That check misses a digest that varies only between processes.
    ///
    /// The default converts the state to its type for that version and calls [`digest_of`](super::digest_of), which
    /// ignores element order in all collections, even a `Vec`. If two states differ only in the order of the bytes
    /// within a byte string, the replica logs a warning but does not report divergence. For a state with
    /// [its own encoding](Encodable), the default hashes the encoded bytes.
    fn state_digest(&self, version: u32) -> Option<u64> {
        state_codec::<Self>(version).ok()?.digest(self)
    }
}

/// Runs an [`Application`] as a [`StateMachine`]. The reply is `None` for entries that contain no
/// command.
#[derive(Clone, Debug, Default)]
pub struct Simple<A>(pub A);

impl<A: Application> StateMachine for Simple<A> {
    type Reply = Option<A::Reply>;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<Self::Reply>) -> Result<(), ApplyError> {
        for entry in batch.iter().flat_map(Block::entries) {
            let apply = || {
                codec::<A>().decode(entry.payload).map(|(version, command)| self.0.apply_at(version, command))
            };
            let reply = (entry.kind == EntryKind::Normal).then(|| {
                // Unwind safety: the error halts the node, so partially updated state is never read.
                catch_unwind(AssertUnwindSafe(apply))
                    .unwrap_or_else(|panic| Err(format!("causes a panic: {}", panic_message(&*panic))))
            });
            replies.push(
                reply
                    .transpose()
                    .map_err(|reason| format!("the command in entry {} {reason}", entry.id.index))?,
            );
        }
        Ok(())
    }

    fn application_version(&self) -> u32 {
        const { assert!(A::VERSION > 0, "`Application::VERSION` must be at least 1") };
        A::VERSION
    }

    fn reflection(&self) -> Option<Box<dyn Any>> {
        Some(Box::new(Reflection { shapes: shapes::<A>, sample: sample::of_application::<A> }))
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        snapshot_view(&self.0, A::VERSION)
    }

    /// Uses the format of the cluster's version, so that members on the old binary can load the snapshot.
    fn freeze_for(&self, members: &Configuration) -> Box<dyn SnapshotView> {
        snapshot_view(&self.0, versions::application_version(members).unwrap_or(A::VERSION))
    }

    fn prepare_digest(&self, version: u32) -> Option<Digester> {
        let state = StateCopy::new(self.0.clone());
        Some(Box::new(move || state.state_digest(version)))
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        drop(StateCopy::new(std::mem::replace(&mut self.0, read_state(reader)?)));
        Ok(())
    }
}

pub(super) const fn codec<A: Application>() -> Codec<A::Command> {
    Codec { newest: A::VERSION, old_version: |version| A::old_version(version).map(|old| old.commands) }
}

pub(super) fn conversions<A: Application>(version: u32) -> Result<Option<OldVersion<A>>, String> {
    commands::conversions(version, A::VERSION, A::old_version)
}

fn state_codec<A: Application>(version: u32) -> Result<Box<dyn StateCodec<A>>, String> {
    Ok(conversions(version)?.map_or(Box::new(Native), |old| old.state_codec))
}

/// Returns the schemas of the command and state types, or `None` if the binary does not support `version`.
pub(super) fn shapes<A: Application>(version: u32) -> Option<Shapes> {
    Some(Shapes { command: codec::<A>().shape(version)?, state: state_codec::<A>(version).ok()?.shape() })
}

pub(super) fn read_state<A: Application>(reader: &mut dyn Read) -> Result<A, ApplyError> {
    let mut input = StateReader::new(reader);
    let version = input.version;
    let state = state_codec(version)
        .and_then(|codec| codec.read(&mut input).map_err(|reason| decode_error(version, &reason)));
    input.error.map_or(Ok(()), Err)?;
    Ok(state.map_err(|reason| format!("the state in the snapshot {reason}"))?)
}

#[cfg(test)]
mod tests {
    use raft_core::testing::state_machine_suite::check_state_machine;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::encoding::encode;

    #[derive(Clone, Debug, Default, Serialize, Deserialize)]
    struct Sums(Vec<u64>);

    impl Application for Sums {
        type Command = u64;
        type Reply = u64;

        fn apply(&mut self, number: u64) -> u64 {
            self.0.push(number);
            self.0.iter().sum()
        }
    }

    #[test]
    fn a_proposed_command_can_end_with_the_bytes_of_a_trailer() {
        #[derive(Clone, Serialize, Deserialize)]
        struct Sink;
        impl Application for Sink {
            type Command = Vec<u8>;
            type Reply = ();
            fn apply(&mut self, _: Vec<u8>) {}
        }
        let mut command = vec![1];
        super::super::encoding::append_trailer(&mut command, 9, [3; 16]);
        assert_eq!(codec::<Sink>().decode(&encode(&command).unwrap()), Ok((1, command)));
    }

    #[test]
    fn an_application_fulfils_the_contract_of_state_machines() {
        let command = |number: u64| postcard::to_vec(&number).unwrap();
        check_state_machine(Simple::<Sums>::default, command).unwrap_or_else(|failure| panic!("{failure}"));
    }
}
