//! Detects read errors in the newest snapshot while it is sent to a peer. The transport reports only that a
//! transfer has failed, and not whether the sender or the receiver has caused the failure.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::snapshot::ChunkSource;

/// Whether a read of one snapshot has failed.
#[derive(Clone, Debug, Default)]
pub(super) struct Unreadable(Arc<AtomicBool>);

struct Observed(Box<dyn ChunkSource>, Unreadable);

impl Unreadable {
    /// Returns a source that sets this flag when `source` fails.
    pub(super) fn observe(&self, source: Box<dyn ChunkSource>) -> Box<dyn ChunkSource> {
        Box::new(Observed(source, self.clone()))
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl ChunkSource for Observed {
    fn read_chunk(&mut self, number: u64) -> io::Result<Bytes> {
        let Self(source, Unreadable(flag)) = self;
        source.read_chunk(number).inspect_err(|_| flag.store(true, Ordering::Relaxed))
    }
}
