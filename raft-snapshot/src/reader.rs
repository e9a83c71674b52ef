//! Reads the state from a published snapshot.

use std::io::{self, Read};
use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use raft_core::fs::File;

use crate::body::Body;
use crate::extent::Extent;
use crate::file_error::{FileError, Flaw};
use crate::scan::{ReadMode, Scan, Verified};

/// Streams the body of a published snapshot. Does no disk I/O until the first `read`.
///
/// Each page is verified before its bytes are returned, and the whole file's digest is verified before EOF is reported.
/// After an error, all later reads fail too.
pub(crate) struct BodyReader<F> {
    path: PathBuf,
    file: Arc<F>,
    mode: ReadMode,
    /// The expected digest, if the file was verified earlier.
    digest: Option<[u8; 32]>,
    max_state_version: u32,
    body: Option<Body<F>>,
    extent: Extent,
    /// Receives the result of the verification at EOF, for this chunk size.
    on_end: Option<(Sender<Verified<F>>, u32)>,
}

impl<F: File> BodyReader<F> {
    pub(crate) fn new(path: PathBuf, snapshot: &Verified<F>, max_state_version: u32) -> Self {
        let digest = Some(snapshot.info.digest);
        Self { digest, ..Self::from_file(path, Arc::clone(&snapshot.file), snapshot.mode, max_state_version) }
    }

    pub(crate) fn from_file(path: PathBuf, file: Arc<F>, mode: ReadMode, max_state_version: u32) -> Self {
        Self {
            path,
            file,
            mode,
            digest: None,
            max_state_version,
            body: None,
            extent: Extent::default(),
            on_end: None,
        }
    }

    /// Reports the verified file to `receiver` before EOF.
    pub(crate) fn report_to(self, receiver: Sender<Verified<F>>, chunk_bytes: u32) -> Self {
        Self { on_end: Some((receiver, chunk_bytes)), ..self }
    }

    /// Replaces the content of `extent` with the next part of the body, or with nothing at EOF. An error contains a
    /// [`FileError`].
    pub(crate) fn read_next(&mut self, extent: &mut Extent) -> io::Result<()> {
        self.scan_next(extent).map_err(|flaw| FileError::into(flaw.with_path(&self.path)))
    }

    fn scan_next(&mut self, extent: &mut Extent) -> Result<(), Flaw> {
        let body = match &mut self.body {
            Some(body) => body,
            none => {
                let scan = Scan::begin(Arc::clone(&self.file), self.mode, self.max_state_version)?;
                none.insert(Body::new(scan)?)
            }
        };
        body.read_next(extent)?;
        if extent.is_empty() {
            let found = body.scan.digest();
            let expected = self.digest.unwrap_or(found);
            if found != expected {
                return Err(Flaw::Digest { found, expected });
            }
            if let Some((receiver, chunk_bytes)) = self.on_end.take() {
                drop(receiver.send(body.scan.verified(chunk_bytes)));
            }
        }
        Ok(())
    }
}

impl<F: File> Read for BodyReader<F> {
    /// The returned error contains a [`FileError`].
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.extent.is_empty() {
            let mut extent = mem::take(&mut self.extent);
            self.read_next(&mut extent)?;
            self.extent = extent;
        }
        Ok(self.extent.read(buffer))
    }
}
