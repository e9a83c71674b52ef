//! Which clients the port admits: allowed hosts, CORS origins, certificate users and token expiry.

use hyper::header::{HOST, HeaderMap, HeaderValue, ORIGIN};
use kv_client::internal::authority::login_id;
use kv_client::internal::browsing::TOOL_HEADER;
use raft_net::connector::Access;
use raft_net::internal::without_port;

use super::tokens::Tokens;
use crate::config::PolicyConfig;

const WILDCARD: &str = "*";

/// The user that a verified certificate names.
#[derive(Clone, Copy)]
pub(crate) struct Claim<'a> {
    pub(crate) name: &'a str,
    /// `None` unless the cluster has issued the certificate.
    pub(crate) login_id: Option<u128>,
}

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

    /// Who the client's certificate says it is. One that the cluster has issued to a user needs no setting.
    pub(crate) fn certificate<'a>(&self, connection: &'a Access) -> Option<Claim<'a>> {
        let claim = Claim { name: connection.common_name()?, login_id: login_id(connection.uris()) };
        (claim.login_id.is_some() || self.config.has_certificate_users).then_some(claim)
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
