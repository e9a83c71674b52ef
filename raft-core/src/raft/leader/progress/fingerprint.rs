//! Adds a peer's `Progress` to the leader's fingerprint (the hash of its state).

use super::{CatchUp, Inflight, Inflights, Probe, Progress, ProgressState};
use crate::fingerprint::{Mixer, TimeContext};
use crate::time::Time;

impl Progress {
    pub(in crate::raft) fn mix(&self, mixer: &mut Mixer<'_>, time: TimeContext) {
        let Self {
            match_index,
            next_index,
            state,
            heard_at,
            read_seq,
            promised_at,
            round_trip: _,
            latency: _,
            advantage: _,
            connection_failures: _,
            catch_up,
            lost_through,
            has_hole,
            has_responded: _,
            can_lead,
            disk_is_full,
            vote_floor,
            transfer_backoff_until,
            knows_commit,
            offered_snapshot,
            awaited_fresh_snapshot,
            received_snapshot,
            failed_snapshots,
            fetching,
        } = self;
        mixer.index(*match_index);
        mixer.index(*next_index);
        state.mix(mixer, time);
        mixer.flag(time.is_recent(*heard_at));
        mixer.add(*read_seq);
        mixer.flag(time.now < *promised_at + time.lease);
        mixer.option(*catch_up, |mixer, CatchUp { target, began }| {
            mixer.index(target);
            mixer.flag(time.now <= began + time.election_timeout);
        });
        mixer.option(*lost_through, Mixer::index);
        mixer.flag(*has_hole);
        mixer.flag(*can_lead);
        mixer.flag(*disk_is_full);
        mixer.option(*vote_floor, Mixer::entry);
        mixer.flag(time.is_past(*transfer_backoff_until));
        mixer.flag(*knows_commit);
        mixer.index(*offered_snapshot);
        mixer.flag(*awaited_fresh_snapshot);
        mixer.index(*received_snapshot);
        mixer.add(u64::from(*failed_snapshots));
        mixer.flag(fetching.is_some());
    }
}

impl ProgressState {
    fn mix(&self, mixer: &mut Mixer<'_>, time: TimeContext) {
        match self {
            Self::Probe(Probe { retry_at, sent_through, empty_probe_sent, read_seq }) => {
                mixer.add(0);
                mixer.flag(retry_at.is_none_or(|at| time.is_past(at)));
                mixer.option(*sent_through, Mixer::index);
                mixer.flag(*empty_probe_sent);
                mixer.option(*read_seq, Mixer::add);
            }
            Self::Replicate(Inflights { sent, bytes: _ }) => {
                mixer.add(1);
                mixer.list(sent, |mixer, Inflight { last, bytes, since }| {
                    mixer.index(*last);
                    mixer.count(*bytes);
                    mixer.flag(time.is_recent(*since));
                });
            }
            Self::Snapshot { retry_at, last } => {
                mixer.add(2);
                mixer.index(*last);
                mixer.flag(time.is_past(*retry_at));
                // `Time::MAX` means that the snapshot is still being sent.
                mixer.flag(*retry_at == Time::MAX);
            }
        }
    }
}
