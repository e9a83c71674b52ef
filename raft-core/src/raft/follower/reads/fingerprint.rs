//! Adds forwarded reads to the node's fingerprint (the hash of its state).

use super::{Forwarded, Sent};
use crate::fingerprint::{Mixer, Moment};

impl Forwarded {
    pub(in crate::raft) fn mix(&self, mixer: &mut Mixer<'_>, moment: Moment) {
        let Self { gathered, proof, sent, sent_reads: _ } = self;
        mixer.list(gathered, |mixer, ticket| mixer.add(ticket.0));
        // If `gathered` is empty, `proof` is left over from earlier reads, so the hash omits it.
        mixer.add(if gathered.is_empty() { 0 } else { *proof as u64 });
        mixer.list(sent, |mixer, sent| {
            let Sent { request, at, tickets } = sent;
            mixer.request(*request);
            mixer.flag(moment.is_recent(*at));
            mixer.list(tickets, |mixer, ticket| mixer.add(ticket.0));
        });
    }
}
