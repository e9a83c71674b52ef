//! Byte streams over Unix sockets.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use async_trait::async_trait;
use tokio::net::UnixStream;

use super::{Accepted, Listener};

/// An address with this prefix is the path of a Unix socket.
pub const UNIX_PREFIX: &str = "unix://";

/// Listens on a Unix socket, and removes its file when dropped.
#[derive(Debug)]
pub struct UnixListener {
    listener: tokio::net::UnixListener,
    path: PathBuf,
}

impl UnixListener {
    /// Creates the socket, replacing a stale socket left by a killed process. Other files are never replaced.
    ///
    /// # Errors
    /// The operating system's error: the path is in use, its directory does not exist, or permission is denied.
    pub async fn bind(path: &Path) -> io::Result<Self> {
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        if fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
            && UnixStream::connect(path).await.is_err_and(is_refused)
        {
            fs::remove_file(path)?;
        }
        Ok(Self { listener: tokio::net::UnixListener::bind(path)?, path: path.to_owned() })
    }
}

#[async_trait]
impl Listener for UnixListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        let (stream, _unnamed) = self.listener.accept().await?;
        Ok(Accepted::new(stream, format!("{UNIX_PREFIX}{}", self.path.display())))
    }
}

impl Drop for UnixListener {
    fn drop(&mut self) {
        // If this fails, the next `bind` removes the file.
        drop(fs::remove_file(&self.path));
    }
}
