//! Adds the sizes of a leader's uncommitted entries to the node's fingerprint (the hash of its state).

use super::Admission;
use crate::fingerprint::Mixer;

impl Admission {
    pub(in crate::raft) fn mix(&self, mixer: &mut Mixer<'_>) {
        let Self { blocks, bytes: _ } = self;
        mixer.list(blocks, |mixer, (last, bytes)| {
            mixer.index(*last);
            mixer.count(*bytes);
        });
    }
}
