//! Detects read errors in the newest snapshot while it is sent to a peer. The driver must detect them itself,
//! because the transport reports a failed transfer without its cause.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::snapshot::ChunkSource;

/// A shared flag that is set when a chunk of the snapshot file cannot be read.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadErrorFlag(Arc<AtomicBool>);

struct ObservedSource(Box<dyn ChunkSource>, ReadErrorFlag);

impl ReadErrorFlag {
    /// Wraps `source`, so that each failed read sets this flag.
    pub(super) fn observe(&self, source: Box<dyn ChunkSource>) -> Box<dyn ChunkSource> {
        Box::new(ObservedSource(source, self.clone()))
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl ChunkSource for ObservedSource {
    fn read_chunk(&mut self, number: u64) -> io::Result<Bytes> {
        let Self(source, ReadErrorFlag(flag)) = self;
        source.read_chunk(number).inspect_err(|_| flag.store(true, Ordering::Relaxed))
    }
}
