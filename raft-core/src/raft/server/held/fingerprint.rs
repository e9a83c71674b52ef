//! Adds the messages that wait for a durable vote to the node's fingerprint (the hash of its state).

use super::{HeldMessage, HeldMessages};
use crate::fingerprint::Mixer;
use crate::types::WriteId;

impl HeldMessages {
    pub(in crate::raft) fn mix(&self, mixer: &mut Mixer<'_>, age: impl Fn(WriteId) -> u64) {
        mixer.set(&self.0, |mixer, held| {
            let HeldMessage { write_id, term, to, message } = held;
            mixer.add(age(*write_id));
            mixer.term(*term);
            mixer.node(*to);
            message.mix(mixer);
        });
    }
}
