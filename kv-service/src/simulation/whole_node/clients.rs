//! The simulated clients. All but one use gRPC, and follow the rules of etcd's Go client: each call goes to any
//! member, and a write with an unknown outcome is not repeated.

mod keys;
mod leases;
mod native;
mod operator;
mod watches;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_client::grpc::{Call, Grpc, GrpcError};
use prost::Message;
use raft_core::testing::dice::Dice;
use raft_net::connector::Connector;
use tokio::time::{sleep, timeout};

use super::ledger::{Ledger, Phase};
use super::network::client_address;

/// The codes of gRPC.
const INVALID_ARGUMENT: u16 = 3;
const NOT_FOUND: u16 = 5;
const OUT_OF_RANGE: u16 = 11;
const UNAVAILABLE: u16 = 14;

/// What a client does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Reads and writes a few keys.
    Keys,
    /// Writes long values, and deletes them in one revision.
    Bulk,
    /// Sends a long command, and then reads, renews and revokes without waiting for it.
    Long,
    /// Compacts and defragments.
    Compact,
    Watch,
    /// Renews leases for a while.
    Renew,
    /// Creates leases, and never renews them.
    Abandon,
    /// Takes a lock with the calls Lock and Campaign.
    Lock,
    /// Writes, reads and watches with the native client.
    Native,
    /// Removes a member.
    Remove,
    /// Wipes a member, removes it and adds it again.
    Replace,
    /// Enables authentication.
    Protect,
    /// Reads all keys at each member.
    Audit,
}

struct Client {
    host: usize,
    connector: Arc<dyn Connector>,
    connections: BTreeMap<usize, Grpc>,
    ledger: Rc<RefCell<Ledger>>,
    dice: Dice,
    values: u64,
}

/// The gRPC code of a failed call. A timeout and a broken connection count as [`UNAVAILABLE`].
type Code = u16;

pub(super) async fn run(
    role: Role,
    host: usize,
    connector: Arc<dyn Connector>,
    ledger: Rc<RefCell<Ledger>>,
    dice: Dice,
) {
    let mut client = Client { host, connector, connections: BTreeMap::new(), ledger, dice, values: 0 };
    match role {
        Role::Watch => return client.watch().await,
        Role::Native => return client.use_native_protocol().await,
        Role::Remove => return client.remove_member().await,
        Role::Replace => return client.replace_member().await,
        Role::Protect => return client.enable_authentication().await,
        Role::Audit => return client.audit().await,
        _ => {}
    }
    while client.has_time() {
        match role {
            Role::Keys => client.use_keys().await,
            Role::Bulk => client.write_bulk().await,
            Role::Long => client.overtake_long_command().await,
            Role::Compact => client.compact().await,
            Role::Renew => client.renew_leases().await,
            Role::Abandon => client.abandon_lease().await,
            _ => client.take_lock().await,
        }
        client.pause(100).await;
    }
}

/// The end of the range of the keys that begin with `prefix`.
fn end_of(prefix: &[u8]) -> Bytes {
    kv_client::command::prefix_end(prefix).into()
}

impl Client {
    fn has_time(&self) -> bool {
        self.ledger.borrow().phase == Phase::Faults
    }

    fn now(&self) -> Duration {
        self.ledger.borrow().now
    }

    fn revision(&self) -> i64 {
        self.ledger.borrow().revision()
    }

    fn any_node(&mut self) -> usize {
        self.dice.place(self.ledger.borrow().loads.len())
    }

    async fn pause(&mut self, most_millis: u64) {
        sleep(Duration::from_millis(1 + self.dice.below(most_millis))).await;
    }

    /// Returns a value that no other write has.
    fn value(&mut self) -> Bytes {
        self.values += 1;
        format!("{}.{};", self.host, self.values).into()
    }

    /// Starts a call. `needs_leader` is the Go client's `WithRequireLeader`.
    async fn open<Q, A>(&mut self, node: usize, path: &str, needs_leader: bool) -> Result<Call<Q, A>, Code> {
        if !self.connections.contains_key(&node) {
            let address = client_address(node);
            let connected =
                timeout(Duration::from_millis(300), Grpc::connect(&*self.connector, &address)).await;
            self.connections.insert(node, connected.ok().and_then(Result::ok).ok_or(UNAVAILABLE)?);
        }
        let grpc = self.connections[&node].clone();
        let grpc = if needs_leader { grpc.with_header("hasleader", "true".to_owned()) } else { grpc };
        Ok(grpc.open(path).unwrap())
    }

    /// Returns the code of an error, and forgets a broken connection.
    fn failed(&mut self, node: usize, error: &GrpcError) -> Code {
        tracing::debug!(host = self.host, node, now = ?self.now(), %error, "a call failed");
        if let GrpcError::Status { code, .. } = error {
            return *code;
        }
        self.connections.remove(&node);
        UNAVAILABLE
    }

    async fn call_at<Q: Message, A: Message + Default>(
        &mut self,
        node: usize,
        path: &str,
        request: &Q,
    ) -> Result<A, Code> {
        let (needs_leader, limit) = (self.dice.chance(300), self.dice.pick(&[150, 300, 300, 600, 2500]));
        let mut call = self.open::<Q, A>(node, path, needs_leader).await?;
        call.send(request);
        call.end();
        let answer = timeout(Duration::from_millis(limit), call.next()).await.map_err(|_| UNAVAILABLE)?;
        Ok(answer.map_err(|error| self.failed(node, &error))?.expect("a call without an error has an answer"))
    }

    async fn call<Q: Message, A: Message + Default>(&mut self, path: &str, request: &Q) -> Result<A, Code> {
        let node = self.any_node();
        self.call_at(node, path, request).await
    }
}
