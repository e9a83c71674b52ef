//! The simulated operator's admin requests. Each method runs the simulation until its request completes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use kv_client::etcd::etcdserverpb::*;
use kv_client::protocol::NodeStatus;
use kv_client::{Client, Options};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::{Operator, SimResult};
use crate::simulation::testkit::etcd_client::{Endpoint, calls::Attempt};
use crate::simulation::whole_node::network::{NODES, client_address};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Operator<'_> {
    fn run_request<T: 'static>(
        &mut self,
        task: impl Future<Output = Option<T>> + 'static,
    ) -> SimResult<Option<T>> {
        let task = self.world.clients.spawn(async move {
            let result = task.await;
            if result.is_none() {
                sleep(RETRY_DELAY).await;
            }
            result
        });
        self.run_until("a request completes", |_| Ok(task.is_finished()))?;
        Ok(task.now_or_never().unwrap().unwrap())
    }

    fn call<A: Message + Default + 'static>(
        &mut self,
        machine: usize,
        path: &'static str,
        request: impl Message + 'static,
    ) -> SimResult<Option<A>> {
        let endpoint = Endpoint::new(self.world.network.connector(NODES), client_address(machine));
        self.run_request(async move {
            Attempt { endpoint: &endpoint, needs_leader: false, timeout: REQUEST_TIMEOUT }
                .call(path, &request)
                .await
                .ok()
        })
    }

    /// Sends a request to a random member.
    pub(super) fn call_any<A: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: impl Message + 'static,
    ) -> SimResult<Option<A>> {
        let machine = self.world.dice.pick(&self.members);
        self.call(machine, path, request)
    }

    pub(super) fn list_members(&mut self) -> SimResult<Option<Vec<Member>>> {
        let request = MemberListRequest { linearizable: true };
        Ok(self
            .call_any("etcdserverpb.Cluster/MemberList", request)?
            .map(|list: MemberListResponse| list.members))
    }

    pub(super) fn put(&mut self, machine: usize, key: &str) -> SimResult<bool> {
        let request = PutRequest { key: Bytes::from(key.to_owned()), ..PutRequest::default() };
        let Some(response) = self.call::<PutResponse>(machine, "etcdserverpb.KV/Put", request)? else {
            return Ok(false);
        };
        self.check_revision(machine, response.header.unwrap_or_default().revision);
        Ok(true)
    }

    pub(super) fn has_key(&mut self, machine: usize, key: &str) -> SimResult<Option<bool>> {
        let request = RangeRequest { key: Bytes::from(key.to_owned()), ..RangeRequest::default() };
        Ok(self.call(machine, "etcdserverpb.KV/Range", request)?.map(|found: RangeResponse| found.count == 1))
    }

    pub(super) fn report(&mut self, machine: usize) -> SimResult<Option<NodeStatus>> {
        let address = client_address(machine);
        let connector = self.world.network.connector(NODES);
        self.run_request(async move {
            let client = Client::with_connector([&address], Options::default(), connector).unwrap();
            client.with_deadline(REQUEST_TIMEOUT).status(&address).await.ok()
        })
    }

    pub(super) fn is_ready(&mut self, machine: usize) -> SimResult<bool> {
        let connector = self.world.network.connector(NODES);
        let probe = async move {
            let (mut stream, mut status) = (connector.connect(&client_address(machine)).await.ok()?, [0; 12]);
            stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: node\r\n\r\n").await.ok()?;
            stream.read_exact(&mut status).await.ok()?;
            status.ends_with(b" 200").then_some(())
        };
        Ok(self.run_request(async { timeout(REQUEST_TIMEOUT, probe).await.ok()? })?.is_some())
    }
}
