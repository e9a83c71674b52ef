//! Directories, processes and ports for the checks that run outside the repository.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::{env, fs, process};

use anyhow::{Context, Result};
use rustix::net::{self, AddressFamily, SocketType};

/// A temporary directory, removed on drop.
pub(crate) struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    /// Creates the directory, and an empty `subdirectory` in it.
    pub(crate) fn new(name: &str, subdirectory: &str) -> Result<Self> {
        let new = Self(env::temp_dir().join(format!("kvd-{name}-{}", process::id())));
        fs::create_dir_all(new.join(subdirectory))
            .with_context(|| format!("cannot create {}", new.display()))?;
        Ok(new)
    }
}

impl Deref for TemporaryDirectory {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Returns `count` distinct loopback addresses, which stay reserved until this process exits.
pub(crate) fn free_addresses(count: usize) -> Result<Vec<String>> {
    (0..count).map(|_| reserve_address().context("cannot reserve a port")).collect()
}

/// Reserves a port by leaking a bound socket. The kernel will not assign the port to anyone else, but `SO_REUSEADDR`
/// still lets a listener bind it explicitly.
fn reserve_address() -> Result<String> {
    let socket = net::socket(AddressFamily::INET, SocketType::STREAM, None)?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0))?;
    let address = SocketAddrV4::try_from(net::getsockname(&socket)?)?;
    std::mem::forget(socket);
    Ok(address.to_string())
}
