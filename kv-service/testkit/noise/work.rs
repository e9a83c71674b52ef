//! Abusive client requests that consume a node's CPU time, and the writes that set up their data.

use std::io;
use std::iter::{once, repeat_n};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use kv_client::command::Secret;
use kv_client::etcd::etcdserverpb::range_request::SortTarget;
use kv_client::etcd::etcdserverpb::request_op::Request as Step;
use kv_client::etcd::etcdserverpb::{
    AuthenticateRequest, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse,
    LeaseRevokeRequest, PutRequest, RangeRequest,
};
use kv_client::grpc::{Grpc, GrpcError};
use kv_client::protocol::Credentials;
use kv_client::{Client, Options, TcpConnector};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::requests::{LARGE, LARGE_BYTES, SMALL, end, hello, json, sorted_range};
use super::{Noise, Protocol};
use crate::testkit::frames::grpc;
use crate::testkit::http2::{Connection, Mode};
use crate::testkit::requests::{GRANT, PUT, REVOKE, TXN, key, put, transaction};
use crate::testkit::socket::Socket;

const INVALID_ARGUMENT: u16 = 3;
const RESOURCE_EXHAUSTED: u16 = 8;
const RETRY_DELAY: Duration = Duration::from_millis(50);
const PUTS_PER_TRANSACTION: usize = 1000;
const SORTED_RANGES: usize = 32;
const GRANTS_IN_FLIGHT: usize = 512;
const LONG_TTL: Duration = Duration::from_secs(3600);
const GUESSES: usize = 20;

impl Noise {
    pub(crate) async fn put_large(&self) -> Result<()> {
        self.call(PUT, &put(LARGE, vec![b'x'; LARGE_BYTES])).await
    }

    /// Writes numbered keys in transactions of 1,000 puts. The values are at least `bytes` long, and sort in a
    /// different order from their keys. Lease 0 means no lease.
    pub(crate) async fn fill(
        &self,
        prefix: &str,
        keys: Range<usize>,
        bytes: usize,
        lease: i64,
    ) -> Result<()> {
        let step = |number: usize| {
            let value = format!("{:0<bytes$x}", (number as u32).wrapping_mul(0x9e37_79b9));
            Step::RequestPut(PutRequest { lease, ..put(key(prefix, number), value) })
        };
        self.with_timeout(async {
            for first in keys.clone().step_by(PUTS_PER_TRANSACTION) {
                let puts = transaction((first..keys.end).take(PUTS_PER_TRANSACTION).map(step));
                self.call::<()>(TXN, &puts).await?;
            }
            Ok(())
        })
        .await
    }

    /// Sends a transaction with a put and 32 ranges. Each range asks for the greatest value of the first `keys`
    /// numbered keys. Returns `false` if the node refuses to visit so many keys.
    pub(crate) async fn sorted_transaction(&self, prefix: &str, keys: usize) -> Result<bool> {
        let range =
            Step::RequestRange(RangeRequest { limit: 1, ..sorted_range(prefix, keys, SortTarget::Value) });
        let steps = once(Step::RequestPut(put(SMALL, "1"))).chain(repeat_n(range, SORTED_RANGES));
        let Err(error) = self.call::<()>(TXN, &transaction(steps)).await else { return Ok(true) };
        match error.downcast_ref() {
            Some(GrpcError::Status { code: INVALID_ARGUMENT, text }) if text.contains("visited keys") => {
                Ok(false)
            }
            _ => Err(error),
        }
    }

    /// Deletes all numbered keys with one request, and returns their number.
    pub(crate) async fn large_delete(&self, prefix: &str) -> Result<usize> {
        let request = DeleteRangeRequest {
            key: prefix.to_owned().into(),
            range_end: end(prefix).into(),
            prev_kv: false,
        };
        let response: DeleteRangeResponse = self.call("etcdserverpb.KV/DeleteRange", &request).await?;
        Ok(response.deleted as usize)
    }

    /// Attaches numbered keys to a new lease, and revokes it.
    pub(crate) async fn large_revocation(&self, prefix: &str, keys: usize) -> Result<()> {
        let id = self.grant().await?;
        self.fill(prefix, 0..keys, 8, id).await?;
        self.call(REVOKE, &LeaseRevokeRequest { id }).await
    }

    /// Grants a lease for an hour, and returns its id.
    pub(crate) async fn grant(&self) -> Result<i64> {
        let request = LeaseGrantRequest { ttl: LONG_TTL.as_secs() as i64, id: 0 };
        Ok(self.call::<LeaseGrantResponse>(GRANT, &request).await?.id)
    }

    /// Grants leases for an hour. It uses the native protocol, which is the fastest.
    pub(crate) async fn many_leases(&self, count: usize) -> Result<()> {
        let options = Options { deadline: self.timeout, endpoints_only: true, ..Options::default() };
        let client = &Client::new([self.address.as_str()], options)?;
        let grant = |first| async move {
            for _ in (first..count).step_by(GRANTS_IN_FLIGHT) {
                client.grant_lease(0, LONG_TTL).await?;
                self.count_request();
            }
            Ok(())
        };
        self.with_timeout(try_join_all((0..GRANTS_IN_FLIGHT).map(grant))).await.map(drop)
    }

    /// Sends `request` many times at once on one stream, each time in its own frame. Fails unless the node
    /// answers all of them.
    pub(crate) async fn burst(&self, path: &'static str, request: &impl Message, count: usize) -> Result<()> {
        self.with_timeout(async {
            let mut client = self.connect_http2(Mode::Plain).await?;
            let (stream, request) = (client.start_call(path, false).await?, grpc(request));
            for _ in 0..count {
                client.send(stream, &request).await?;
                self.count_request();
            }
            for answers in 0..count {
                client
                    .next_response()
                    .await
                    .with_context(|| format!("{path}: {answers} of {count} answers"))?;
            }
            Ok(())
        })
        .await
    }

    /// Runs clients of all protocols that each try 20 wrong passwords, or fewer on timeout.
    pub(crate) async fn wrong_passwords(&self, user: &str, clients: usize) {
        let guess = |client: usize| async move {
            let protocol = [Protocol::Grpc, Protocol::Native, Protocol::Json][client % 3];
            for attempt in 0..GUESSES {
                // The passwords differ, because the node caches password checks.
                drop(self.log_in(protocol, user.to_owned(), format!("wrong-{client}-{attempt}")).await);
            }
            Ok(())
        };
        self.run_all((0..clients).map(guess)).await;
    }

    /// Sends a password on a new connection, and waits for any response.
    async fn log_in(&self, protocol: Protocol, name: String, password: String) -> io::Result<()> {
        let socket = Socket::connect_without_linger(&self.address).await?;
        self.count_request();
        match protocol {
            Protocol::Grpc => {
                let mut client = Connection::start(socket, Mode::Plain).await?;
                let stream = client.start_call("etcdserverpb.Auth/Authenticate", true).await?;
                client.send(stream, &grpc(&AuthenticateRequest { name, password })).await?;
                client.next_response().await.map(drop)
            }
            Protocol::Native => {
                socket
                    .write_all(&hello(Some(Credentials::Password { user: name, password: Secret(password) })))
                    .await?;
                // The node closes the connection after its refusal.
                while socket.read(1024).await.is_ok() {}
                Ok(())
            }
            Protocol::Json => {
                socket.write_all(&json("auth/authenticate", &AuthenticateRequest { name, password })).await?;
                socket.read(1024).await.map(drop)
            }
        }
    }

    /// Makes a gRPC call on a new connection. Retries while the node has too many requests.
    pub(crate) async fn call<A: Message + Default>(&self, path: &str, request: &impl Message) -> Result<A> {
        let retrying = async {
            loop {
                let client = Grpc::connect(&TcpConnector, &self.address).await?;
                match client.call(path, request).await {
                    Err(GrpcError::Status { code: RESOURCE_EXHAUSTED, .. }) => sleep(RETRY_DELAY).await,
                    result => return Ok(result?),
                }
            }
        };
        self.count_request();
        self.with_timeout(retrying).await.with_context(|| path.to_owned())
    }

    async fn with_timeout<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        timeout(self.timeout, work).await.with_context(|| format!("no result within {:?}", self.timeout))?
    }
}
