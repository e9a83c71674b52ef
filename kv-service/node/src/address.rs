//! Addresses in the form `host:port`. The host name is resolved when the address is used.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use raft_net::connector::UNIX_PREFIX;
use raft_net::internal::{bare_host, split_host_port, without_login};

/// An address in the form `host:port` or `unix://path`. Addresses are compared as strings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(String);

/// The text is not a valid address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{found:?} is not an address (expected HOST:PORT, as in 127.0.0.1:7101 or [::1]:7101)")]
pub struct AddressError {
    /// The invalid text, without any password.
    pub found: String,
}

impl Address {
    /// Placeholder for an empty item in a command-line list. The argument parser filters these out.
    #[doc(hidden)]
    pub const BLANK: Self = Self(String::new());

    /// For text that is known to be an address.
    #[doc(hidden)]
    pub const fn unchecked(text: String) -> Self {
        Self(text)
    }

    /// Returns the address as text, in the form `host:port`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the host is a wildcard such as `0.0.0.0`, or the port is 0 (any free port). A node can listen
    /// on such an address, but other machines cannot connect to it.
    #[must_use]
    pub fn is_unspecified(&self) -> bool {
        let (host, port) = self.parts();
        host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
            || (port == "0" && self.socket_path().is_none())
    }

    /// Whether the address is reachable only from this machine.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        let (host, _port) = self.parts();
        self.socket_path().is_some()
            || host == "localhost"
            || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Replaces a wildcard host with the loopback address, which is what dialling a wildcard actually reaches.
    #[doc(hidden)]
    pub fn reachable(&self) -> Self {
        match self.0.parse::<SocketAddr>() {
            Ok(SocketAddr::V4(socket)) if socket.ip().is_unspecified() => {
                Self(format!("127.0.0.1:{}", socket.port()))
            }
            Ok(SocketAddr::V6(socket)) if socket.ip().is_unspecified() => {
                Self(format!("[::1]:{}", socket.port()))
            }
            _ => self.clone(),
        }
    }

    /// The path, if this is the address of a Unix socket.
    #[doc(hidden)]
    pub fn socket_path(&self) -> Option<&str> {
        self.0.strip_prefix(UNIX_PREFIX)
    }

    /// Returns the host without brackets or an IPv6 zone, and the port.
    #[doc(hidden)]
    pub fn parts(&self) -> (&str, &str) {
        let (host, port) = split_host_port(&self.0).unwrap_or_default();
        (bare_host(host), port)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self(address.to_string())
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.strip_prefix(UNIX_PREFIX).is_some_and(|path| !path.is_empty()) {
            return Ok(Self(text.to_owned()));
        }
        let invalid = || AddressError { found: without_login(text).into_owned() };
        let (host, port) = split_host_port(text).ok_or_else(invalid)?;
        let bare_v6 = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
        let blank = host.is_empty() || text.contains(char::is_whitespace);
        match port.parse::<u16>() {
            Ok(_) if !bare_v6 && !blank && !port.starts_with('+') => Ok(Self(text.to_owned())),
            _ => Err(invalid()),
        }
    }
}
