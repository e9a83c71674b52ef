//! Adds a campaign to the node's fingerprint (the hash of its state).

use super::Campaign;
use crate::fingerprint::{Mixer, TimeContext};

impl Campaign {
    pub(in crate::raft) fn mix(&self, mixer: &mut Mixer<'_>, time: TimeContext) {
        // The hash omits the request's term and last entry, because the node's term and log determine them.
        let Self { request, votes, retry_at } = self;
        mixer.flag(request.forced);
        mixer.set(votes, |mixer, (voter, granted)| {
            mixer.node(*voter);
            mixer.flag(*granted);
        });
        mixer.flag(time.is_past(*retry_at));
    }
}
