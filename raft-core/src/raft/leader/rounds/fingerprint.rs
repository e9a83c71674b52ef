//! Adds reads that wait for a quorum to the node's fingerprint (the hash of its state).

use super::{ReadRounds, Reader, WaitingRead};
use crate::fingerprint::{Mixer, TimeContext};
use crate::raft::input::Ticket;

impl Reader {
    fn mix(self, mixer: &mut Mixer<'_>) {
        match self {
            Self::Local(Ticket(ticket)) => {
                mixer.add(0);
                mixer.add(ticket);
            }
            Self::Follower { id, request } => {
                mixer.add(1);
                mixer.node(id);
                mixer.request(request);
            }
        }
    }
}

impl ReadRounds {
    pub(in crate::raft) fn mix(&self, mixer: &mut Mixer<'_>, time: TimeContext) {
        let Self { parked, waiting, round, broadcast_round: broadcast, is_partial, overlap_at, confirmed } =
            self;
        mixer.list(parked, |mixer, reader| reader.mix(mixer));
        mixer.list(waiting, |mixer, read| {
            let WaitingRead { reader, round, index } = read;
            reader.mix(mixer);
            mixer.add(*round);
            mixer.index(*index);
        });
        mixer.add(*round);
        mixer.add(*broadcast);
        mixer.flag(confirmed < broadcast && time.is_past(*overlap_at));
        mixer.flag(confirmed < broadcast && *is_partial);
        mixer.add(*confirmed);
    }
}
