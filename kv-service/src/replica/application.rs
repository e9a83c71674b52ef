//! A simple interface for the state machine of an application.

use std::io::{self, Read, Write};

use raft_core::block::{Block, EntryKind};
use raft_core::snapshot::SnapshotView;
use raft_core::state_machine::{ApplyError, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The state of an application. Commands change the state one at a time. Applying a command must be
/// deterministic: replies and changes depend only on the state and the command, and not on clocks or random
/// numbers.
///
/// Commands and snapshots are encoded with [`postcard`], which stores no field names or types. So it does
/// not support `serde_json::Value`, or serde's attributes `flatten`, `tag`, `untagged` and
/// `skip_serializing_if`.
///
/// The replica clones the state for each snapshot, and applies no commands during the clone. Writing or
/// loading a snapshot needs several times the memory of the state. An application with a large state
/// should implement [`StateMachine`] with a persistent data structure.
pub trait Application: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// The type of the commands that change the state.
    type Command: Serialize + DeserializeOwned;

    /// The type of the replies to commands.
    type Reply: Send + 'static;

    /// Applies a command. To refuse a command, return a reply that contains the refusal.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;
}

/// Runs an [`Application`] as a [`StateMachine`]. The reply is `None` for entries that contain no
/// command.
#[derive(Clone, Debug, Default)]
pub struct Simple<A>(pub A);

impl<A: Application> StateMachine for Simple<A> {
    type Reply = Option<A::Reply>;

    fn apply(&mut self, batch: &[Block], replies: &mut Vec<Self::Reply>) -> Result<(), ApplyError> {
        for entry in batch.iter().flat_map(Block::entries) {
            replies.push(match entry.kind {
                EntryKind::Normal => Some(self.0.apply(postcard::from_bytes(entry.payload)?)),
                EntryKind::NoOp | EntryKind::Configuration | EntryKind::SnapshotRequest => None,
            });
        }
        Ok(())
    }

    fn freeze(&self) -> Box<dyn SnapshotView> {
        Box::new(Frozen(self.0.clone()))
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), ApplyError> {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes)?;
        self.0 = postcard::from_bytes(&bytes)?;
        Ok(())
    }
}

/// The usual reason why postcard fails.
pub(super) const UNSUPPORTED: &str =
    "postcard does not support serde's attributes flatten, tag, untagged and skip_serializing_if";

/// Encodes a value, and checks that the bytes can be decoded. Bytes that cannot be decoded would stop all
/// replicas permanently, once they are in the log or in a snapshot.
pub(super) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> postcard::Result<Vec<u8>> {
    let bytes = postcard::to_stdvec(value)?;
    postcard::from_bytes::<T>(&bytes)?;
    Ok(bytes)
}

pub(super) fn encode_command<T: Serialize + DeserializeOwned>(command: &T) -> Vec<u8> {
    encode(command).unwrap_or_else(|error| {
        panic!("postcard cannot encode and decode the command: {error}. {UNSUPPORTED}")
    })
}

struct Frozen<A>(A);

impl<A: Application> SnapshotView for Frozen<A> {
    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&encode(&self.0).map_err(io::Error::other)?)
    }
}

#[cfg(test)]
mod tests {
    use raft_core::testing::state_machine_suite::check_state_machine;
    use serde::Deserialize;

    use super::*;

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
    fn a_value_that_cannot_be_decoded_is_not_encoded() {
        assert_eq!(encode(&serde_json::json!({ "a": 1 })), Err(postcard::Error::WontImplement));
    }

    #[test]
    fn an_application_fulfils_the_contract_of_state_machines() {
        let command = |number: u64| postcard::to_stdvec(&number).unwrap();
        check_state_machine(Simple::<Sums>::default, command).unwrap_or_else(|failure| panic!("{failure}"));
    }
}
