//! Adds the progress of an incoming snapshot to the node's fingerprint (the hash of its state).

use super::Installing;
use crate::fingerprint::Mixer;

impl Installing {
    pub(in crate::raft) fn mix(&self, mixer: &mut Mixer<'_>) {
        match self {
            Self::Receiving(info) => {
                mixer.add(1);
                info.mix(mixer);
            }
            Self::Received(info, term) => {
                mixer.add(2);
                info.mix(mixer);
                mixer.term(*term);
            }
            Self::Publishing => mixer.add(3),
        }
    }
}
