//! The gRPC client for these tests. Its methods panic on a connection failure or a timeout.

use std::time::Duration;

use kv_client::TcpConnector;
use kv_client::grpc::{Call, GrpcError};
use prost::Message;
use tokio::time::timeout;

use crate::testkit::frames::grpc;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A gRPC connection to a node.
#[derive(Clone)]
pub(super) struct Grpc(kv_client::grpc::Grpc);

/// The gRPC status of a failed call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failed {
    pub(super) code: u16,
    pub(super) text: String,
}

/// A streaming call that sends `Q` and receives `A`.
pub(super) struct Stream<Q, A>(Call<Q, A>);

fn expect_status(error: GrpcError) -> Failed {
    match error {
        GrpcError::Status { code, text } => Failed { code, text },
        other => panic!("the connection has failed: {other}"),
    }
}

impl Grpc {
    pub(super) async fn connect(address: &str) -> Self {
        Self(kv_client::grpc::Grpc::connect(&TcpConnector, address).await.expect("the node answers"))
    }

    /// Returns this connection with an additional header for all calls.
    pub(super) fn with_header(&self, name: &'static str, value: String) -> Self {
        Self(self.0.clone().with_header(name, value))
    }

    /// Makes a unary call. The path has the form `package.Service/Method`.
    pub(super) async fn call<Q: Message, A: Message + Default>(
        &self,
        path: &str,
        request: Q,
    ) -> Result<A, Failed> {
        timeout(RESPONSE_TIMEOUT, self.0.call(path, &request))
            .await
            .expect("an answer in time")
            .map_err(expect_status)
    }

    /// Starts a call with a single request, and waits for the response headers.
    pub(super) async fn begin<Q: Message, A: Message + Default>(
        &self,
        path: &str,
        request: Q,
    ) -> Stream<Q, A> {
        let mut call = self.0.open(path).expect("a valid path");
        call.send(&request);
        call.end();
        call.begun().await.expect("the node answers");
        Stream(call)
    }

    /// Starts a bidirectional streaming call with extra `headers`.
    pub(super) async fn stream<Q: Message, A: Message + Default>(
        &self,
        path: &str,
        headers: &[(&'static str, &str)],
    ) -> Stream<Q, A> {
        let add = |grpc: kv_client::grpc::Grpc, (name, value): &(&'static str, &str)| {
            grpc.with_header(name, (*value).to_owned())
        };
        let grpc = headers.iter().fold(self.0.clone(), add);
        let mut call = grpc.open(path).expect("a valid path");
        call.begun().await.expect("the node answers");
        Stream(call)
    }

    /// Starts a call, and sends only these bytes. The call remains open.
    pub(super) async fn send_partial<Q: Message, A: Message + Default>(
        &self,
        path: &str,
        bytes: Vec<u8>,
    ) -> Stream<Q, A> {
        let stream = self.stream(path, &[]).await;
        stream.0.send_bytes(bytes.into());
        stream
    }
}

impl<Q: Message, A: Message + Default> Stream<Q, A> {
    pub(super) fn send(&self, request: &Q) {
        self.0.send(request);
    }

    /// Sends the requests in one piece, so that they arrive together even on a busy machine.
    pub(super) fn send_all(&self, requests: impl IntoIterator<Item = Q>) {
        self.0.send_bytes(requests.into_iter().flat_map(|request| grpc(&request)).collect());
    }

    /// Waits for the next response, or for the error with which the call ends.
    pub(super) async fn next(&mut self) -> Result<Option<A>, Failed> {
        timeout(RESPONSE_TIMEOUT, self.0.next()).await.expect("an answer in time").map_err(expect_status)
    }

    /// Waits for the next response. Panics if the call ends.
    pub(super) async fn expect(&mut self) -> A {
        self.next().await.expect("the call continues").expect("the call continues")
    }
}
