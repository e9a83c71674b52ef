//! Reads and verifies a snapshot on a background thread, while the state machine decodes the data already read.

use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;

const PART_BYTES: usize = 256 << 10;
const MAX_QUEUED_PARTS: usize = 8;

/// A prefetching reader. Its thread starts on the first read and exits soon after the reader is dropped.
pub(crate) struct ReadAhead {
    source: Option<Box<dyn Read + Send>>,
    /// Receives the parts of the snapshot that the thread has read. An empty part marks EOF.
    parts: Option<Receiver<io::Result<Vec<u8>>>>,
    part: Cursor<Vec<u8>>,
    has_ended: bool,
}

impl ReadAhead {
    pub(crate) fn new(source: Box<dyn Read + Send>) -> Self {
        Self { source: Some(source), parts: None, part: Cursor::default(), has_ended: false }
    }

    fn next_part(&mut self) -> io::Result<Vec<u8>> {
        if let Some(mut source) = self.source.take() {
            let (sender, parts) = sync_channel(MAX_QUEUED_PARTS);
            thread::Builder::new().name("raft-snap-read".into()).spawn(move || {
                loop {
                    let mut part = Vec::with_capacity(PART_BYTES);
                    let read = source.by_ref().take(PART_BYTES as u64).read_to_end(&mut part);
                    let has_more = matches!(read, Ok(1..));
                    if sender.send(read.map(|_| part)).is_err() || !has_more {
                        break;
                    }
                }
            })?;
            self.parts = Some(parts);
        }
        let part = self.parts.as_ref().and_then(|parts| parts.recv().ok());
        part.unwrap_or_else(|| Err(io::Error::other("an earlier read of the snapshot failed")))
    }
}

impl Read for ReadAhead {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.position() == self.part.get_ref().len() as u64 && !self.has_ended {
            self.part = Cursor::new(self.next_part()?);
            self.has_ended = self.part.get_ref().is_empty();
        }
        self.part.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_arrive_in_order_and_an_error_never_looks_like_the_end() {
        struct Broken;
        impl Read for Broken {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::InvalidData.into())
            }
        }
        let bytes: Vec<u8> = (0..20 * PART_BYTES + 1).map(|at| (at % 251) as u8).collect();
        let (mut reader, mut read) = (ReadAhead::new(Box::new(Cursor::new(bytes.clone()))), Vec::new());
        reader.read_to_end(&mut read).unwrap();
        assert!(read == bytes && reader.read(&mut [0]).unwrap() == 0);
        let mut reader = ReadAhead::new(Box::new(Cursor::new(bytes).chain(Broken)));
        assert_eq!(reader.read_to_end(&mut read).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(reader.read(&mut [0]).is_err());
    }
}
