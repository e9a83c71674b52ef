//! Reads and verifies a snapshot on a background thread, while the state machine decodes the data already read.

use std::io::{self, Read};
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};
use std::{mem, thread};

use raft_core::fs::File;

use crate::extent::Extent;
use crate::reader::BodyReader;

/// Each thread holds one more extent. Together they count towards a small node's memory limit.
const MAX_QUEUED_EXTENTS: usize = 1;

/// A prefetching reader. Its thread starts on the first read and exits soon after the reader is dropped.
pub(crate) struct ReadAhead<F> {
    source: Option<BodyReader<F>>,
    channels: Option<Channels>,
    extent: Extent,
    has_ended: bool,
}

/// The same few buffers circulate between the two threads.
struct Channels {
    /// An empty extent marks EOF.
    filled: Receiver<io::Result<Extent>>,
    emptied: Sender<Extent>,
}

impl<F: File> ReadAhead<F> {
    pub(crate) fn new(source: BodyReader<F>) -> Self {
        Self { source: Some(source), channels: None, extent: Extent::default(), has_ended: false }
    }

    fn next_extent(&mut self) -> io::Result<Extent> {
        if let Some(source) = self.source.take() {
            self.channels = Some(spawn(source)?);
        }
        let next = self.channels.as_ref().and_then(|channels| {
            drop(channels.emptied.send(mem::take(&mut self.extent)));
            channels.filled.recv().ok()
        });
        next.unwrap_or_else(|| Err(io::Error::other("an earlier read of the snapshot failed")))
    }
}

fn spawn(mut source: BodyReader<impl File>) -> io::Result<Channels> {
    let (sender, filled) = sync_channel(MAX_QUEUED_EXTENTS);
    let (emptied, reusable) = channel();
    thread::Builder::new().name("raft-snap-read".into()).spawn(move || {
        loop {
            let mut extent: Extent = reusable.try_recv().unwrap_or_default();
            let read = source.read_next(&mut extent);
            let has_more = read.is_ok() && !extent.is_empty();
            if sender.send(read.map(|()| extent)).is_err() || !has_more {
                break;
            }
        }
    })?;
    Ok(Channels { filled, emptied })
}

impl<F: File> Read for ReadAhead<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.extent.is_empty() && !self.has_ended {
            self.extent = self.next_extent()?;
            self.has_ended = self.extent.is_empty();
        }
        Ok(self.extent.read(buffer))
    }
}
