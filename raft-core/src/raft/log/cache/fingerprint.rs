//! The part of a node's fingerprint that comes from the cache of entries.

use super::Cache;
use crate::fingerprint::Mixer;

impl Cache {
    pub(crate) fn mix(&self, mixer: &mut Mixer<'_>) {
        let Self { blocks, bytes: _ } = self;
        mixer.list(blocks, |mixer, block| block.mix(mixer));
    }
}
