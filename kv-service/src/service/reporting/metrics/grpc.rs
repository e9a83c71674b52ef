//! Counts gRPC calls by method and status code, without locking or allocating per call.

use std::sync::{Arc, OnceLock};
use std::{array, fmt};

use raft_core::metrics::{Counter, Histogram};
use tokio::time::Instant;

use super::writer::Writer;

/// The label of each status code.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The code of a call that ends without a result.
const CANCELED: usize = 1;

/// Per-method call metrics since startup. A method is exported only after its first call.
#[derive(Debug)]
pub(crate) struct GrpcCalls([OnceLock<Arc<Method>>; Self::MAX_METHODS]);

#[derive(Debug, Default)]
struct Method {
    labels: [(&'static str, &'static str); 3],
    started: Counter,
    handled: [Counter; CODES.len()],
    durations: Histogram,
    received_bytes: Counter,
    sent_bytes: Counter,
}

/// An in-flight call, recorded as handled on drop.
pub(crate) struct GrpcCall {
    method: Arc<Method>,
    /// `None` if the latency is not recorded, because the call waits for other clients.
    began: Option<Instant>,
    code: usize,
}

impl Default for GrpcCalls {
    fn default() -> Self {
        Self(array::from_fn(|_| OnceLock::new()))
    }
}

impl GrpcCalls {
    pub(crate) const MAX_METHODS: usize = 64;

    /// Records the start of a call. `index` must be unique to `path` and less than [`Self::MAX_METHODS`].
    pub(crate) fn start(&self, index: usize, path: &'static str, kind: &'static str) -> GrpcCall {
        let method = self.0[index].get_or_init(|| {
            let (service, name) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
            let labels = [("grpc_method", name), ("grpc_service", service), ("grpc_type", kind)];
            Arc::new(Method { labels, ..Method::default() })
        });
        method.started.add(1);
        GrpcCall { method: Arc::clone(method), began: Some(Instant::now()), code: CANCELED }
    }

    pub(super) fn write(&self, out: &mut Writer<'_>) -> fmt::Result {
        let methods = || self.0.iter().filter_map(OnceLock::get);
        let help = "gRPC requests started, by grpc_method, grpc_service and grpc_type";
        out.counters(
            "grpc_server_started",
            help,
            methods().map(|method| (method.labels, method.started.get())),
        )?;
        let handled = methods().flat_map(|method| {
            let [name, service, kind] = method.labels;
            let counts = CODES.into_iter().zip(&method.handled);
            counts.map(move |(code, count)| ([("grpc_code", code), name, service, kind], count.get()))
        });
        let help = "gRPC requests completed, by grpc_code, grpc_method, grpc_service and grpc_type";
        out.counters("grpc_server_handled", help, handled)?;
        let help = "gRPC request latency, by grpc_method, grpc_service and grpc_type";
        let durations = methods().map(|method| (method.labels, &method.durations));
        out.histograms("grpc_server_handling_seconds", help, durations)?;
        let started = |is_unary| {
            let chosen = methods().filter(|method| (method.labels[2].1 == "unary") == is_unary);
            chosen.map(|method| method.started.get()).sum()
        };
        let by_type = [([("type", "unary")], started(true)), ([("type", "stream")], started(false))];
        out.counters("etcd_server_client_requests", "gRPC requests started", by_type)?;
        let watches = methods().filter(|method| method.labels[1].1 == "etcdserverpb.Watch");
        let open: u64 = watches.map(|method| method.in_flight()).sum();
        out.gauge("etcd_debugging_mvcc_watch_stream_total", "Open gRPC watch streams", open)?;
        let received: u64 = methods().map(|method| method.received_bytes.get()).sum();
        out.counter("etcd_network_client_grpc_received_bytes", "Bytes of gRPC requests", received)?;
        let sent: u64 = methods().map(|method| method.sent_bytes.get()).sum();
        out.counter("etcd_network_client_grpc_sent_bytes", "Bytes of gRPC responses", sent)
    }
}

impl Method {
    fn in_flight(&self) -> u64 {
        let ended = self.handled.iter().map(Counter::get).sum();
        self.started.get().saturating_sub(ended)
    }
}

impl GrpcCall {
    /// Excludes this call from the latency histogram, so that lock waits do not trigger etcd's stock latency alert.
    pub(crate) const fn without_duration(mut self) -> Self {
        self.began = None;
        self
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.method.received_bytes.add(bytes as u64);
    }

    pub(crate) fn sent(&self, bytes: usize) {
        self.method.sent_bytes.add(bytes as u64);
    }

    pub(crate) fn end(mut self, code: usize) {
        self.code = code;
    }
}

impl Drop for GrpcCall {
    fn drop(&mut self) {
        self.method.handled[self.code].add(1);
        if let Some(began) = self.began {
            self.method.durations.record(began.elapsed());
        }
    }
}
