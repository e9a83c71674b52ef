//! Adds the record of lost log entries to the node's fingerprint (the hash of its state).

use super::Corruption;
use crate::fingerprint::Mixer;
use crate::storage::VoteFloor;
use crate::types::WriteId;

impl Corruption {
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>, age: impl Fn(WriteId) -> u64) {
        let Self { holes, floor, filling } = self;
        mixer.list(holes, |mixer, hole| mixer.index(*hole));
        mixer.add(match floor {
            VoteFloor::LastEntry => 0,
            VoteFloor::Entry(_) => 1,
            VoteFloor::Unknown => 2,
        });
        if let VoteFloor::Entry(floor) = floor {
            mixer.entry(*floor);
        }
        mixer.list(filling, |mixer, (id, first, last)| {
            mixer.add(age(*id));
            mixer.index(*first);
            mixer.index(*last);
        });
    }
}
