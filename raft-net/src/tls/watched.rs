//! A value, such as a certificate or CRL, that is reloaded when its files change.

use std::path::PathBuf;
use std::sync::Arc;

use super::TlsError;
use super::loaded::File;

#[derive(Debug)]
pub(super) struct Watched<T> {
    /// The last value that loaded successfully.
    pub(super) value: Arc<T>,
    /// The last contents read, valid or not. Comparing sizes and timestamps would miss some changes.
    files: Vec<File>,
    /// Whether the last load failed. If so, it is retried even if the files are unchanged, because the result can also
    /// depend on other files and on the current time.
    has_failed: bool,
}

impl<T> Watched<T> {
    pub(super) fn new<'a>(
        paths: impl IntoIterator<Item = &'a PathBuf>,
        load: impl FnOnce(&[File]) -> Result<T, TlsError>,
    ) -> Result<Self, TlsError> {
        let files: Vec<_> = paths.into_iter().map(|path| File::read(path)).collect();
        Ok(Self { value: load(&files)?.into(), files, has_failed: false })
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
        let files: Vec<_> = self.files.iter().map(|file| File::read(&file.path)).collect();
        let has_changed = files != self.files;
        if !has_changed && !self.has_failed {
            return;
        }
        let loaded = load(&files);
        self.has_failed = loaded.is_err();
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
