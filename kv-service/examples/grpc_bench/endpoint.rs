//! Connects to a node's client port, in plaintext or with mutual TLS.

use anyhow::{Context, Result};
use kv_client::etcd::etcdserverpb::{StatusRequest, StatusResponse};
use kv_client::grpc::Grpc;

use crate::testkit::http2::Connection;
use crate::testkit::tls::Connectors;

#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) address: String,
    pub(crate) connectors: Connectors,
}

impl Endpoint {
    pub(crate) fn plaintext(address: &str) -> Self {
        Self { address: address.to_owned(), connectors: Connectors::plaintext() }
    }

    /// Opens a connection of kv-client's gRPC client.
    pub(crate) async fn connect(&self) -> Result<Grpc> {
        let node = Grpc::connect(&*self.connectors.grpc, &self.address).await;
        node.with_context(|| format!("cannot connect to {}", self.address))
    }

    /// Opens a connection of the minimal client.
    pub(crate) async fn open<T: Copy>(&self) -> Result<Connection<T>> {
        let connection = Connection::open_with(&*self.connectors.grpc, &self.address).await;
        connection.with_context(|| format!("cannot connect to {}", self.address))
    }

    pub(crate) async fn status(&self) -> Result<StatusResponse> {
        let status = self.connect().await?.call("etcdserverpb.Maintenance/Status", &StatusRequest {}).await;
        status.with_context(|| format!("cannot read the status of {}", self.address))
    }
}
