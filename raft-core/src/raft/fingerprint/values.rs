//! Adds messages, entries, configurations and snapshots to a fingerprint (a hash of a node's state).

use crate::block::{Block, EntryKind};
use crate::fingerprint::Mixer;
use crate::membership::configuration::{Configuration, Member};
use crate::raft::message::{
    AppendEntries, AppendEntriesResponse, AppendOutcome, Committed, Heartbeat, HeartbeatResponse, Message,
    ReadIndex, ReadIndexResponse, Repair, RepairResponse, RequestVote, RequestVoteResponse, TimeoutNow,
};
use crate::snapshot::{SnapshotInfo, SnapshotMeta};

impl Block {
    /// Hashes the entries. A configuration entry is decoded first, so that the hash can omit the members'
    /// names and addresses, which do not influence `Raft`.
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        mixer.list(self.entries(), |mixer, entry| {
            mixer.entry(entry.id);
            mixer.add(entry.kind as u64);
            match Configuration::decode(entry.payload) {
                Ok(configuration) if entry.kind == EntryKind::Configuration => configuration.mix(mixer),
                _ => mixer.add(u64::from(entry.crc)),
            }
        });
    }
}

impl Configuration {
    /// Names and addresses do not influence `Raft`, so they do not contribute to the fingerprint.
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        mixer.add(u64::from(self.cluster_version()));
        mixer.set(self.members(), |mixer, member| {
            let Member { id, role, newest_version, name: _, peer_address: _, client_address: _ } = member;
            mixer.node(*id);
            mixer.add(*role as u64);
            mixer.add(u64::from(*newest_version));
        });
    }
}

impl SnapshotMeta {
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        let Self { last, configuration_index, configuration } = self;
        mixer.entry(*last);
        mixer.index(*configuration_index);
        mixer.option(configuration.as_deref(), |mixer, configuration| configuration.mix(mixer));
    }
}

impl SnapshotInfo {
    /// The fingerprint omits the length and the chunk size, because the digest already identifies the file.
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        let Self { meta, length: _, chunk_bytes: _, digest } = self;
        meta.mix(mixer);
        mixer.list(digest, |mixer, byte| mixer.add(u64::from(*byte)));
    }
}

impl Message {
    /// The clock readings in a message do not contribute to the fingerprint.
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        mixer.term(self.term());
        match self {
            Self::RequestVote(RequestVote { term: _, last_entry, pre, forced }) => {
                mixer.add(0);
                mixer.entry(*last_entry);
                mixer.flag(*pre);
                mixer.flag(*forced);
            }
            Self::RequestVoteResponse(RequestVoteResponse { term: _, granted, pre }) => {
                mixer.add(1);
                mixer.flag(*granted);
                mixer.flag(*pre);
            }
            Self::AppendEntries(append) => {
                mixer.add(2);
                append.mix(mixer);
            }
            Self::AppendEntriesResponse(response) => {
                mixer.add(3);
                response.mix(mixer);
            }
            Self::Heartbeat(Heartbeat { term: _, leader_commit, read_seq, sent_at: _ }) => {
                mixer.add(4);
                mixer.index(*leader_commit);
                mixer.add(*read_seq);
            }
            Self::HeartbeatResponse(HeartbeatResponse {
                term: _,
                read_seq,
                sent_at: _,
                answers: _,
                clock: _,
                can_lead,
                disk_is_full,
                votes_from,
            }) => {
                mixer.add(5);
                mixer.add(*read_seq);
                mixer.flag(*can_lead);
                mixer.flag(*disk_is_full);
                mixer.option(*votes_from, Mixer::entry);
            }
            Self::TimeoutNow(TimeoutNow { term: _, expires_at: _ }) => mixer.add(6),
            Self::Committed(Committed { term: _, leader_commit }) => {
                mixer.add(9);
                mixer.index(*leader_commit);
            }
            Self::ReadIndex(ReadIndex { term: _, request, proof }) => {
                mixer.add(7);
                mixer.request(*request);
                mixer.add(*proof as u64);
            }
            Self::ReadIndexResponse(ReadIndexResponse { term: _, request, index }) => {
                mixer.add(8);
                mixer.request(*request);
                mixer.option(*index, Mixer::index);
            }
            Self::Repair(Repair { term: _, entry }) => {
                mixer.add(10);
                mixer.entry(*entry);
            }
            Self::RepairResponse(RepairResponse { term: _, blocks }) => {
                mixer.add(11);
                mixer.list(blocks, |mixer, block| block.mix(mixer));
            }
        }
    }
}

impl AppendEntries {
    fn mix(&self, mixer: &mut Mixer<'_>) {
        let Self { term: _, prev_entry, blocks, leader_commit, read_seq, sent_at: _ } = self;
        mixer.entry(*prev_entry);
        mixer.list(blocks, |mixer, block| block.mix(mixer));
        mixer.index(*leader_commit);
        mixer.add(*read_seq);
    }
}

impl AppendEntriesResponse {
    fn mix(&self, mixer: &mut Mixer<'_>) {
        let Self { term: _, outcome, hole, read_seq, sent_at: _ } = self;
        match outcome {
            AppendOutcome::Matched { match_index } => {
                mixer.add(0);
                mixer.index(*match_index);
            }
            AppendOutcome::Conflict { prev_index, hint } => {
                mixer.add(1);
                mixer.index(*prev_index);
                mixer.entry(*hint);
            }
            AppendOutcome::SnapshotLost { base } => {
                mixer.add(2);
                mixer.entry(*base);
            }
        }
        mixer.option(*hole, Mixer::index);
        mixer.add(*read_seq);
    }
}
