//! Adds the state machine's progress to the node's fingerprint (the hash of its state).

use super::Applying;
use crate::fingerprint::Mixer;

impl Applying {
    pub(in crate::raft) fn mix(&self, mixer: &mut Mixer<'_>) {
        let Self { next, in_flight, bytes: _, fetching } = self;
        mixer.index(*next);
        mixer.list(in_flight, |mixer, (last, bytes)| {
            mixer.index(*last);
            mixer.count(*bytes);
        });
        mixer.flag(*fetching);
    }
}
