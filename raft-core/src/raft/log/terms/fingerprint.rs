//! Adds the terms of a log to the node's fingerprint (the hash of its state).

use super::LogTerms;
use crate::fingerprint::Mixer;
use crate::types::EntryId;

impl LogTerms {
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        let Self { base, runs, last } = self;
        mixer.entry(*base);
        mixer.list(runs, |mixer, run| mixer.entry(EntryId::new(run.term, run.first)));
        mixer.index(last.index);
    }
}
