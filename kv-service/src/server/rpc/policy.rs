//! Which clients the port admits: allowed hosts, CORS origins, certificate users and token expiry.

use hyper::header::{HOST, HeaderMap, HeaderValue, ORIGIN};
use kv_client::internal::browsing::TOOL_HEADER;
use raft_net::connector::Access;
use raft_net::internal::without_port;

use super::tokens::Tokens;
use crate::config::PolicyConfig;

const WILDCARD: &str = "*";

#[derive(Default)]
pub(crate) struct Policy {
    pub(crate) config: PolicyConfig,
    pub(crate) tokens: Tokens,
}

impl Policy {
    pub(crate) fn new(config: PolicyConfig) -> Self {
        let tokens = Tokens::new(config.token_ttl, config.token_ttl_from_login);
        Self { config, tokens }
    }

    /// The client certificate's common name, if certificate authentication is enabled.
    pub(crate) fn certificate_user<'a>(&self, connection: &'a Access) -> Option<&'a str> {
        connection.common_name().filter(|_| self.config.has_certificate_users)
    }

    pub(crate) fn allows_host(&self, headers: &HeaderMap) -> bool {
        self.config.allowed_hosts.is_empty()
            || self.lists_host(host(headers))
            || headers.contains_key(TOOL_HEADER)
    }

    pub(crate) fn lists_host(&self, host: &str) -> bool {
        is_listed(&self.config.allowed_hosts, host)
    }

    /// The request's `Origin` header, if it is on the CORS allowlist.
    pub(crate) fn allowed_origin<'a>(&self, headers: &'a HeaderMap) -> Option<&'a HeaderValue> {
        headers.get(ORIGIN).filter(|origin| {
            origin.to_str().is_ok_and(|origin| is_listed(&self.config.allowed_origins, origin))
        })
    }
}

/// The `Host` header, without the port and without the brackets around an IPv6 address.
pub(crate) fn host(headers: &HeaderMap) -> &str {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    without_port(host).trim_matches(['[', ']'])
}

fn is_listed(list: &[String], name: &str) -> bool {
    list.iter().map(|item| item.trim()).any(|item| item == WILDCARD || item.eq_ignore_ascii_case(name))
}
