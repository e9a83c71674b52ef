//! Protects keys and backups from DNS rebinding, in which a web page makes its own hostname resolve to the node.
//!
//! The browser treats such requests as same-origin, but the page cannot forge the `Host` header. TLS connections need
//! no check, because the node's certificate does not match the page's hostname.

use std::net::IpAddr;

use hyper::header::HeaderMap;
use hyper::{Response, StatusCode};
use kv_client::internal::browsing::TOOL_HEADER;
use raft_net::internal::split_host_port;

use crate::server::rpc::Api;
use crate::server::rpc::policy::host;
use crate::server::rpc::responses::{Outgoing, text};

/// Returns an error response if a request for keys, prefixes or a backup must be rejected.
pub(super) fn rejection(api: &Api, path: &str, headers: &HeaderMap) -> Option<Response<Outgoing>> {
    let is_for_keys = path.starts_with("/ui/keys");
    // A browser sends no password to a foreign host name, so with authentication, scripts may use any name.
    let is_for_operators = path == "/top" || path.starts_with("/snapshot");
    let is_guarded = is_for_keys || (is_for_operators && !api.service.access().is_enabled());
    if !is_guarded || headers.contains_key(TOOL_HEADER) {
        return None;
    }
    if is_for_keys && !api.policy.config.has_json_gateway {
        return Some(text(
            StatusCode::NOT_FOUND,
            "the key browser is disabled by --no-json-gateway: use kvctl ls\n",
        ));
    }
    if api.connection.is_encrypted() || is_trusted_host(api, host(headers)) {
        return None;
    }
    Some(text(
        StatusCode::MISDIRECTED_REQUEST,
        "the node does not advertise this host name: use its IP address, an advertised name or TLS, or list it in --allowed-hosts, together with all other names and addresses that HTTP clients use\n",
    ))
}

fn is_trusted_host(api: &Api, host: &str) -> bool {
    let service = &api.service;
    let urls = service.parts().advertised.client.for_member(&service.local().client_address);
    let is_advertised = |url: &String| {
        let name = url.split_once("://").and_then(|(_, address)| split_host_port(address));
        name.is_some_and(|(name, _port)| name.eq_ignore_ascii_case(host))
    };
    host.parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || api.policy.lists_host(host)
        || urls.iter().any(is_advertised)
}
