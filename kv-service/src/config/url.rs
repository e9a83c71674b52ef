//! Listen and advertise URLs, each an address plus whether it uses TLS.

use std::fmt;
use std::str::FromStr;

use raft_net::connector::UNIX_PREFIX;
use raft_net::internal::without_login;

use crate::node::Address;

/// `http://HOST:PORT` or `unix://PATH`. The schemes `https` and `unixs` add TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    address: Address,
    is_encrypted: bool,
}

/// The text is not a valid listen or advertise URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{found:?} is not a URL (expected http://HOST:PORT, https://HOST:PORT, unix://PATH or unixs://PATH)")]
#[non_exhaustive]
pub struct UrlError {
    /// The invalid text, without any password.
    pub found: String,
}

impl Url {
    pub(crate) const fn new(address: Address, is_encrypted: bool) -> Self {
        Self { address, is_encrypted }
    }

    /// The address, in the form stored in the cluster membership.
    #[must_use]
    pub const fn address(&self) -> &Address {
        &self.address
    }

    /// Whether connections use TLS.
    #[must_use]
    pub const fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secure = if self.is_encrypted { "s" } else { "" };
        match self.address.socket_path() {
            Some(path) => write!(f, "unix{secure}://{path}"),
            None => write!(f, "http{secure}://{}", self.address),
        }
    }
}

impl FromStr for Url {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let invalid = || UrlError { found: without_login(text).into_owned() };
        let (scheme, rest) = text.trim().split_once("://").ok_or_else(invalid)?;
        let (scheme, rest) = (scheme.to_ascii_lowercase(), rest.trim_end_matches('/'));
        let address = match scheme.as_str() {
            "unix" | "unixs" => format!("{UNIX_PREFIX}{rest}"),
            _ if rest.contains(['/', '@', '?', '#']) => return Err(invalid()),
            "http" | "https" if rest.starts_with(':') => format!("0.0.0.0{rest}"),
            "http" | "https" => rest.to_owned(),
            _ => return Err(invalid()),
        };
        Ok(Self::new(address.parse().map_err(|_address| invalid())?, scheme.ends_with('s')))
    }
}

/// The URLs at which clients and peers reach this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Advertised {
    pub(crate) client: Urls,
    pub(crate) peer: Urls,
    pub(crate) dial_schemes: DialSchemes,
}

/// The schemes with which a node can connect to other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DialSchemes {
    /// Plaintext only, because the peer port has no certificate.
    #[default]
    Plain,
    /// Plaintext or TLS, depending on each member's URL.
    Both,
    /// TLS only, because the settings forbid plaintext.
    Tls,
}

impl DialSchemes {
    /// If this node cannot dial `url`'s scheme, describes the missing requirement for an error message.
    pub(crate) const fn unmet_requirement(self, url: &Url) -> Option<&'static str> {
        match (self, url.is_encrypted()) {
            (Self::Plain, true) => Some(
                "a certificate on each member: first start all members with --peer-cert (etcd's --peer-cert-file)",
            ),
            (Self::Tls, false) => Some(
                "TLS, because --tls-ca or --peer-tls-only (etcd's --peer-client-cert-auth) is set: use an https \
                 URL",
            ),
            _ => None,
        }
    }
}

/// One port's advertised URLs. The first holds the address stored in the cluster membership.
#[derive(Clone, Debug, Default)]
pub(crate) struct Urls(pub(crate) Vec<Url>);

impl Urls {
    /// Whether the first URL uses TLS.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.0.first().is_some_and(Url::is_encrypted)
    }

    /// The URLs of the member at `address`: the full list for this node, or a single inferred URL for any other member.
    pub(crate) fn for_member(&self, address: &str) -> Vec<String> {
        match self.0.first() {
            _ if address.is_empty() => Vec::new(),
            Some(local) if local.address.as_str() == address => self.0.iter().map(Url::to_string).collect(),
            _ => vec![Url::new(Address::unchecked(address.to_owned()), self.is_encrypted()).to_string()],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_scheme_and_an_address() {
        for text in ["http://a:1", "https://[::1]:2379", "unix://localhost:1", "unixs:///run/kvd"] {
            assert_eq!(text.parse::<Url>().unwrap().to_string(), text);
        }
        assert_eq!(" HTTPS://:1/".parse::<Url>().unwrap().to_string(), "https://0.0.0.0:1");
        for invalid in ["", "a:1", "http://a", "http://a:1/b", "http://::1:1", "unix://", "ftps://a:1"] {
            assert!(invalid.parse::<Url>().is_err(), "{invalid}");
        }
    }
}
