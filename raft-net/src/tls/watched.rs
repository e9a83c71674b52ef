//! A value, such as a certificate or CRL, that is reloaded when its files change.

use std::path::PathBuf;
use std::sync::Arc;

use super::TlsError;
use super::loaded::File;

/// A file whose current contents are invalid. Connections use its earlier contents, but a restart would not.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct RefusedFile {
    /// The file. For a certificate and its key, this is the certificate.
    pub path: PathBuf,
    /// The error message, which names the file.
    pub reason: String,
}

#[derive(Debug)]
pub(super) struct Watched<T> {
    /// The last value that loaded successfully.
    pub(super) value: Arc<T>,
    /// The last contents read, valid or not. Comparing sizes and timestamps would miss some changes.
    files: Vec<File>,
    /// Why the last load failed. It is retried even if the files are unchanged, because the result can also depend on
    /// other files and on the current time.
    failure: Option<String>,
    /// Whether the next refresh loads the value again in any case.
    pub(super) is_due: bool,
}

impl<T> Watched<T> {
    pub(super) fn new<'a>(
        paths: impl IntoIterator<Item = &'a PathBuf>,
        load: impl FnOnce(&[File]) -> Result<T, TlsError>,
    ) -> Result<Self, TlsError> {
        let files: Vec<_> = paths.into_iter().map(|path| File::read(path)).collect();
        Ok(Self { value: load(&files)?.into(), files, failure: None, is_due: false })
    }

    pub(super) fn refused(&self) -> Option<RefusedFile> {
        Some(RefusedFile { reason: self.failure.clone()?, path: self.files[0].path.clone() })
    }

    /// Reloads the files if they have changed, keeping the previous value on failure. `what` names the value in logs.
    pub(super) fn refresh(&mut self, what: &str, load: impl FnOnce(&[File]) -> Result<T, TlsError>) {
        // Do not reload from a pipe: it can be read only once, and a second read can block.
        if self
            .files
            .iter()
            .any(|file| file.path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir()))
        {
            return;
        }
        let files: Vec<_> = self.files.iter().map(File::read_again).collect();
        let has_changed = files != self.files;
        if !has_changed && !self.is_due && self.failure.is_none() {
            return;
        }
        let loaded = load(&files);
        self.failure = loaded.as_ref().err().map(TlsError::to_string);
        self.is_due = false;
        match loaded {
            Ok(value) => {
                tracing::info!(file = ?files[0].path, "reloaded the {what} for new connections");
                self.value = value.into();
            }
            Err(error) if has_changed => {
                tracing::error!("{error}; connections keep using the previous {what}")
            }
            Err(_reported) => {}
        }
        self.files = files;
    }
}
