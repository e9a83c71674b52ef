//! Abusive client traffic that ties up a node's memory and connections.
//!
//! Each method returns when it has sent everything, when the node accepts no more, or on timeout. The resources stay in
//! use until the caller drops the [`Noise`].

use std::io;
use std::iter::repeat_n;
use std::time::Duration;

use kv_client::command::{Operation, Query, Transaction};
use kv_client::etcd::etcdserverpb::range_request::SortTarget;
use kv_client::etcd::etcdserverpb::request_op::Request as Step;
use kv_client::etcd::etcdserverpb::{LeaseKeepAliveRequest, RangeResponse};
use kv_client::protocol::{Body, Consistency, WatchQuery};
use tokio::time::sleep;

use super::requests::{LARGE, SMALL, end, hello, json, native, native_write, sorted_range, watch};
use super::{Noise, Protocol};
use crate::testkit::frames::grpc;
use crate::testkit::http2::{Connection, Mode};
use crate::testkit::requests::{KEEP_ALIVE, PUT, RANGE, TXN, WATCH, get, put, transaction};
use crate::testkit::socket::Socket;

/// The number of calls on one gRPC connection, and on one native connection. A node allows a few more.
const GRPC_CALLS: usize = 16_000;
const NATIVE_CALLS: usize = 1000;
const WATCHES_PER_STREAM: usize = 5000;
const SHORT_BYTES: usize = 4000;
/// A slow reader sends this many gets. Then it reads [`SLOW_BYTES`] after each [`SLOW_PAUSE`].
const SLOW_GETS: usize = 8;
const SLOW_BYTES: u32 = 1024;
const SLOW_PAUSE: Duration = Duration::from_millis(200);

enum Reader {
    Grpc(Box<Connection>),
    Plain(Socket),
}

impl Noise {
    /// Sends transactions with a put and a get of the large value on one connection, and reads no response.
    /// [`Self::put_large`] must run first.
    pub(crate) async fn unread_responses(&self, protocol: Protocol, count: usize) {
        let etcd_txn = transaction([Step::RequestPut(put(SMALL, "1")), Step::RequestRange(get(LARGE))]);
        let native_txn =
            Transaction::of(Operation::put(SMALL.as_bytes(), b"1")).then(Operation::get(LARGE.as_bytes()));
        let encode = |number| match protocol {
            Protocol::Grpc => grpc(&etcd_txn),
            Protocol::Native => native_write(number, native_txn.clone()),
            Protocol::Json => json("kv/txn", &etcd_txn),
        };
        self.run_all([self.send(protocol, TXN, (0..count).map(encode).collect())].into_iter()).await;
    }

    /// Opens connections that each get the large value several times. Half of them read slowly, and the others
    /// read nothing. [`Self::put_large`] must run first.
    pub(crate) async fn slow_readers(&self, protocol: Protocol, connections: usize) {
        let query = Query::Get { key: LARGE.into(), revision: 0 };
        let read = Body::Read { consistency: Consistency::Linearizable, min_revision: 0, query };
        let encode = |number| match protocol {
            Protocol::Grpc => grpc(&get(LARGE)),
            Protocol::Native => native(number, read.clone(), Vec::new()),
            Protocol::Json => json("kv/range", &get(LARGE)),
        };
        let readers =
            (0..connections).map(|_| self.send(protocol, RANGE, (0..SLOW_GETS).map(encode).collect()));
        for mut reader in self.run_all(readers).await.into_iter().step_by(2) {
            self.keep_reading(async move {
                loop {
                    sleep(SLOW_PAUSE).await;
                    match &mut reader {
                        Reader::Grpc(client) => client.read_some(SLOW_BYTES).await?,
                        Reader::Plain(socket) => drop(socket.read(SLOW_BYTES as usize).await?),
                    }
                }
            });
        }
    }

    /// Sends short puts without their last byte. Except with gRPC, each of them needs its own connection.
    pub(crate) async fn incomplete_requests(&self, protocol: Protocol, count: usize) {
        let value = vec![b'x'; SHORT_BYTES];
        let mut request = match protocol {
            Protocol::Grpc => grpc(&put(SMALL, value)),
            Protocol::Native => native_write(0, Transaction::of(Operation::put(SMALL.as_bytes(), &value))),
            Protocol::Json => json("kv/put", &put(SMALL, value)),
        };
        request.pop();
        if protocol == Protocol::Grpc {
            self.run_all(
                chunk_sizes(count, GRPC_CALLS).map(|calls| self.leave_open(&[PUT], &request, calls)),
            )
            .await;
        } else {
            self.run_all((0..count).map(|_| self.send(protocol, PUT, vec![request.clone()]))).await;
        }
    }

    /// Opens gRPC streams for watches and for renewals, and sends nothing on them.
    pub(crate) async fn idle_streams(&self, count: usize) {
        self.run_all(
            chunk_sizes(count, GRPC_CALLS).map(|calls| self.leave_open(&[WATCH, KEEP_ALIVE], &[], calls)),
        )
        .await;
    }

    /// Opens gRPC streams that each send 2,000 renewals, and reads no response.
    pub(crate) async fn unread_renewals(&self, streams: usize) {
        let renewals = grpc(&LeaseKeepAliveRequest { id: 1 }).repeat(2000);
        self.run_all(chunk_sizes(streams, 500).map(|calls| self.leave_open(&[KEEP_ALIVE], &renewals, calls)))
            .await;
    }

    /// Requests the first `keys` numbered keys `count` times, and reads no response. The ranges descend by key or
    /// by value. Each has its own connection, and every third uses JSON.
    pub(crate) async fn unread_ranges(&self, prefix: &str, keys: usize, count: usize) {
        let ranges = (0..count).map(|number| {
            let range = sorted_range(prefix, keys, [SortTarget::Key, SortTarget::Value][number % 2]);
            match number % 3 {
                2 => self.send(Protocol::Json, RANGE, vec![json("kv/range", &range)]),
                _ => self.send(Protocol::Grpc, RANGE, vec![grpc(&range)]),
            }
        });
        self.run_all(ranges).await;
    }

    /// Creates watches of one prefix, which a later [`Self::fill`] triggers. Half of the gRPC connections read
    /// their events. With JSON, each watch needs its own connection.
    pub(crate) async fn many_watches(&self, protocol: Protocol, prefix: &str, count: usize) {
        match protocol {
            Protocol::Grpc => {
                let streams =
                    chunk_sizes(count, WATCHES_PER_STREAM).map(|watches| self.watcher(prefix, watches));
                for mut client in self.run_all(streams).await.into_iter().step_by(2) {
                    self.keep_reading(async move {
                        loop {
                            client.next_response().await?;
                        }
                    });
                }
            }
            Protocol::Native => {
                // The node answers a watch without a revision at once.
                let Ok(RangeResponse { header: Some(header), .. }) = self.call(RANGE, &get(SMALL)).await
                else {
                    return;
                };
                let revision = header.revision.cast_unsigned() + 1;
                let query = WatchQuery {
                    start: prefix.into(),
                    end: end(prefix).into(),
                    revision,
                    ..WatchQuery::default()
                };
                let encode = |number| native(number, Body::Watch(query.clone()), Vec::new());
                let send = |watches| self.send(protocol, WATCH, (0..watches).map(encode).collect());
                self.run_all(chunk_sizes(count, NATIVE_CALLS).map(send)).await;
            }
            Protocol::Json => {
                let requests = repeat_n(vec![json("watch", &watch(prefix))], count);
                self.run_all(requests.map(|request| self.send(protocol, WATCH, request))).await;
            }
        }
    }

    /// Opens gRPC connections with one watch each. Returns those whose watch the node has answered.
    pub(crate) async fn many_connections(&self, prefix: &str, count: usize) -> Vec<Connection> {
        self.run_all((0..count).map(|_| self.watcher(prefix, 1))).await
    }

    /// Opens connections that send `greeting`, which may be empty, and nothing else.
    pub(crate) async fn idle_connections(&self, greeting: &[u8], count: usize) {
        self.run_all((0..count).map(|_| async move { self.connect().await?.write_all(greeting).await }))
            .await;
    }

    /// Sends encoded requests on a new connection, and reads no response. Only gRPC uses `path`.
    async fn send(
        &self,
        protocol: Protocol,
        path: &'static str,
        requests: Vec<Vec<u8>>,
    ) -> io::Result<Reader> {
        if protocol == Protocol::Grpc {
            let mut client = self.connect_http2(Mode::Unread).await?;
            for request in requests {
                let stream = client.start_call(path, true).await?;
                client.send(stream, &request).await?;
                self.count_request();
            }
            client.flush().await?;
            return Ok(Reader::Grpc(Box::new(client)));
        }
        let socket = self.connect().await?;
        if protocol == Protocol::Native {
            socket.write_all(&hello(None)).await?;
        }
        for request in requests {
            socket.write_all(&request).await?;
            self.count_request();
        }
        Ok(Reader::Plain(socket))
    }

    /// Starts calls on a new connection. Each call sends `bytes`, and does not end.
    async fn leave_open(&self, paths: &[&'static str], bytes: &[u8], calls: usize) -> io::Result<()> {
        let mut client = self.connect_http2(Mode::Unread).await?;
        for number in 0..calls {
            let stream = client.start_call(paths[number % paths.len()], false).await?;
            client.send(stream, bytes).await?;
            self.count_request();
        }
        client.flush().await
    }

    /// Creates watches on one stream of a new connection, and waits for a response to each.
    async fn watcher(&self, prefix: &str, watches: usize) -> io::Result<Connection> {
        let mut client = self.connect_http2(Mode::Plain).await?;
        let stream = client.start_call(WATCH, false).await?;
        client.send(stream, &grpc(&watch(prefix)).repeat(watches)).await?;
        for _ in 0..watches {
            client.next_response().await?;
            self.count_request();
        }
        Ok(client)
    }
}

/// Splits `count` into parts of at most `max`.
fn chunk_sizes(count: usize, max: usize) -> impl Iterator<Item = usize> {
    (0..count).step_by(max).map(move |first| max.min(count - first))
}
