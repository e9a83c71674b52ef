//! The put and get load generators. A *caller* sends one request at a time, and several callers can share a connection.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kv_client::grpc::Grpc;
use tokio::time::{Instant, interval};

use super::tally::{Tally, Window};
use crate::endpoint::Endpoint;
use crate::testkit::http2::{Connection, encode};
use crate::testkit::requests::{PUT, RANGE, fill, get, key, put};

pub(super) const VALUE: &[u8] = &[b'v'; 256];
const PREFIX: &str = "/plain/";
const CALLER_KEYS: usize = 16;

/// The largest number of callers.
pub(super) const CALLERS: usize = 256;

/// The time between two calls of the quiet client.
const QUIET_PERIOD: Duration = Duration::from_millis(2);

/// The position of a caller on its connection, and the time at which its call began.
type Tag = (usize, Instant);

/// Repeats the same puts or linearizable gets, which it encodes only once.
pub(super) struct Caller {
    path: &'static str,
    requests: Vec<Bytes>,
    calls: usize,
    /// The shortest valid answer, in bytes.
    shortest: usize,
}

pub(super) async fn prepare(node: &Grpc) -> Result<()> {
    fill(node, CALLERS * CALLER_KEYS, |number| put(key(PREFIX, number), VALUE)).await
}

/// Each caller begins its next call when its last one has ended.
pub(super) async fn run(node: Endpoint, mut callers: Vec<Caller>, window: Window) -> Tally {
    let (mut tally, mut open) = (Tally::default(), callers.len());
    let calls = async {
        let mut connection = node.open().await?;
        for position in 0..callers.len() {
            begin(&mut connection, &mut callers, (position, Instant::now()));
        }
        while open > 0 {
            let ((position, began), answer) = connection.next().await?;
            let now = Instant::now();
            match callers[position].check(answer) {
                Ok(()) => tally.succeed(window, began, now),
                Err(error) => tally.fail(1, error),
            }
            if now < window.end {
                begin(&mut connection, &mut callers, (position, now));
            } else {
                open -= 1;
            }
        }
        Ok(())
    };
    if let Err(error) = window.limit(calls).await {
        tally.fail(open, error);
    }
    tally
}

/// Alternates puts and gets at a fixed rate, without waiting for answers.
///
/// A stall of the node thus delays a share of the calls that matches its length. In [`run`], it delays only
/// one call of each caller, which the 99th percentile can miss.
pub(super) async fn run_quiet(node: Endpoint, window: Window) -> Tally {
    let mut callers = [Caller::puts(0), Caller::gets(0)];
    let (mut tally, mut begun, mut ended) = (Tally::default(), 0, 0);
    let calls = async {
        let mut connection = node.open().await?;
        let mut ticks = interval(QUIET_PERIOD);
        loop {
            tokio::select! {
                _ = ticks.tick(), if !window.is_over() => {
                    begin(&mut connection, &mut callers, (begun % 2, Instant::now()));
                    begun += 1;
                }
                answer = connection.next(), if ended < begun => {
                    let ((position, began), answer) = answer?;
                    ended += 1;
                    match callers[position].check(answer) {
                        Ok(()) => tally.succeed(window, began, Instant::now()),
                        Err(error) => tally.fail(1, error),
                    }
                }
                else => return Ok(()),
            }
        }
    };
    if let Err(error) = window.limit(calls).await {
        tally.fail((begun - ended).max(1), error);
    }
    tally
}

fn begin(connection: &mut Connection<Tag>, callers: &mut [Caller], tag: Tag) {
    let (path, request) = callers[tag.0].request();
    connection.call(tag, path, request);
}

impl Caller {
    pub(super) fn puts(caller: usize) -> Self {
        let requests = Self::keys(caller).map(|key| encode(&put(key, VALUE))).collect();
        Self { path: PUT, requests, calls: 0, shortest: 1 }
    }

    pub(super) fn gets(caller: usize) -> Self {
        let requests = Self::keys(caller).map(|key| encode(&get(key))).collect();
        Self { path: RANGE, requests, calls: 0, shortest: VALUE.len() }
    }

    fn keys(caller: usize) -> impl Iterator<Item = Bytes> {
        (0..CALLER_KEYS).map(move |number| key(PREFIX, caller * CALLER_KEYS + number))
    }

    /// Returns the path and the encoded body of the next request.
    fn request(&mut self) -> (&'static str, Bytes) {
        self.calls += 1;
        (self.path, self.requests[self.calls % CALLER_KEYS].clone())
    }

    fn check(&self, answer: Option<Bytes>) -> Result<()> {
        let message = answer.context("the node returned an error")?;
        let (length, shortest) = (message.len(), self.shortest);
        ensure!(length >= shortest, "a response has {length} bytes, expected at least {shortest}");
        Ok(())
    }
}
