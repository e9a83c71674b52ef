//! Folders, processes and ports for the checks that run outside the repository.

use std::net::TcpListener;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::{env, fs, process};

use anyhow::{Context, Result};

/// A folder in the temporary folder. Dropping it removes the folder.
pub(crate) struct TemporaryFolder(PathBuf);

impl TemporaryFolder {
    /// Creates the folder, with the empty folder `inside`.
    pub(crate) fn new(name: &str, inside: &str) -> Result<Self> {
        let new = Self(env::temp_dir().join(format!("kvd-{name}-{}", process::id())));
        fs::create_dir_all(new.join(inside)).with_context(|| format!("cannot create {}", new.display()))?;
        Ok(new)
    }
}

impl Deref for TemporaryFolder {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

/// A process. Dropping it kills the process.
pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Returns different loopback addresses whose ports are free now.
pub(crate) fn free_addresses(count: usize) -> Result<Vec<String>> {
    let ports = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    ports.iter().map(|port| Ok(port.local_addr()?.to_string())).collect()
}
