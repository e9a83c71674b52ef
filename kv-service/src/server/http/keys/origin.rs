//! Describes the node that served a page, so that the key browser's undo commands target the right cluster.

use kv_client::internal::escape::shell_bytes;
use serde::Serialize;

use crate::server::rpc::Api;

/// The cluster that served a page, and how to connect to it. Every page includes this, because consecutive requests
/// through a proxy or a forwarded port may reach different clusters.
#[derive(Serialize)]
pub(super) struct Origin {
    cluster_id: String,
    /// The advertised client address, quoted for a shell. The browser may know only an HTTP proxy's address.
    endpoint: String,
    needs_tls: bool,
    needs_certificate: bool,
    needs_password: bool,
}

impl Origin {
    /// Returns `None` until the node has joined a cluster.
    pub(super) fn for_request(api: &Api) -> Option<Self> {
        let service = &api.service;
        let access = service.access();
        let needs_tls = service.parts().advertised.client.is_encrypted();
        let logs_in_by_certificate = needs_tls && api.certificate_user(&access) == Some(api.user);
        Some(Self {
            cluster_id: service.cluster_id()?.to_string(),
            endpoint: shell_bytes(service.local().client_address.as_bytes()),
            needs_tls,
            needs_certificate: needs_tls && api.connection.has_certificate(),
            needs_password: access.is_enabled() && !logs_in_by_certificate,
        })
    }
}
