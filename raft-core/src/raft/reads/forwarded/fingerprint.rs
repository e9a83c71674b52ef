//! The part of a node's fingerprint that comes from forwarded reads.

use super::{Forwarded, Sent};
use crate::fingerprint::{Mixer, Moment};

impl Forwarded {
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>, moment: Moment) {
        let Self { gathered, proof, sent, sent_reads: _ } = self;
        mixer.list(gathered, |mixer, ticket| mixer.add(ticket.0));
        // If no read is gathered, `proof` belongs to an earlier batch and does not matter.
        mixer.add(if gathered.is_empty() { 0 } else { *proof as u64 });
        mixer.list(sent, |mixer, sent| {
            let Sent { request, at, tickets } = sent;
            mixer.request(*request);
            mixer.flag(moment.is_recent(*at));
            mixer.list(tickets, |mixer, ticket| mixer.add(ticket.0));
        });
    }
}
