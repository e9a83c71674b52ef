//! Adds forwarded reads to the node's fingerprint (the hash of its state).

use super::{ForwardedReads, SentRequest};
use crate::fingerprint::{Mixer, TimeContext};

impl ForwardedReads {
    pub(in crate::raft) fn mix(&self, mixer: &mut Mixer<'_>, time: TimeContext) {
        let Self { unsent, proof, sent, sent_reads: _ } = self;
        mixer.list(unsent, |mixer, ticket| mixer.add(ticket.0));
        // If `unsent` is empty, `proof` is left over from earlier reads, so the hash omits it.
        mixer.add(if unsent.is_empty() { 0 } else { *proof as u64 });
        mixer.list(sent, |mixer, sent| {
            let SentRequest { request, at, tickets } = sent;
            mixer.request(*request);
            mixer.flag(time.is_recent(*at));
            mixer.list(tickets, |mixer, ticket| mixer.add(ticket.0));
        });
    }
}
