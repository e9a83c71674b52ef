//! Adds the cache of entries to the node's fingerprint (the hash of its state).

use super::Cache;
use crate::fingerprint::Mixer;

impl Cache {
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        let Self { blocks, bytes: _ } = self;
        mixer.list(blocks, |mixer, block| block.mix(mixer));
    }
}
