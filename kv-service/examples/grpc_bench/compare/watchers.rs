//! Delivers puts to many watchers of one prefix. An operation is one event at one watcher.

use std::iter::repeat_n;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Buf;
use futures_util::future::try_join_all;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::callers::VALUE;
use super::tally::{Tally, Window};
use crate::endpoint::Endpoint;
use crate::testkit::http2::encode;
use crate::testkit::requests::{PUT, key, put};
use crate::watches::{self, Watches};

const PREFIX: &str = "/watched/";
const KEYS: usize = 100;
const WATCHERS: u32 = 1000;
const CONNECTIONS: usize = 40;

/// The limit of undelivered events. Without it, the latency would grow with the length of the measurement.
const BACKLOG: u32 = 4 * WATCHERS;

struct Feed {
    window: Window,
    /// A value begins with the nanoseconds from this time to the start of its put.
    epoch: Instant,
    /// Each undelivered event holds one permit.
    backlog: Semaphore,
}

pub(super) async fn start(nodes: &[Endpoint], duration: Duration) -> Result<(Window, JoinSet<Tally>)> {
    let share = repeat_n(watches::of_prefix(PREFIX), WATCHERS as usize / CONNECTIONS);
    let connections = nodes.iter().cycle().take(CONNECTIONS).map(|node| Watches::create(node, share.clone()));
    let connections = try_join_all(connections).await?;
    let window = Window::after_warm_up(duration);
    let feed = Arc::new(Feed { window, epoch: Instant::now(), backlog: Semaphore::new(BACKLOG as usize) });
    let (writer, writing) = watch::channel(());
    let mut clients = JoinSet::new();
    for watches in connections {
        let (feed, writer) = (Arc::clone(&feed), writer.clone());
        clients.spawn(async move {
            let mut tally = Tally::default();
            tokio::select! {
                Err(error) = feed.receive(watches, &mut tally) => tally.fail(1, error),
                () = writer.closed() => {}
            }
            tally
        });
    }
    let leader = nodes[0].clone();
    clients.spawn(async move {
        let mut tally = Tally::default();
        if let Err(error) = window.limit(feed.write(&leader)).await {
            tally.fail((BACKLOG as usize).saturating_sub(feed.backlog.available_permits()).max(1), error);
        }
        drop(writing);
        tally
    });
    Ok((window, clients))
}

impl Feed {
    /// Writes until the end of the window, and waits until all events have arrived.
    async fn write(&self, node: &Endpoint) -> Result<()> {
        let mut connection = node.open().await?;
        for number in (0..KEYS).cycle().take_while(|_| !self.window.is_over()) {
            self.backlog.acquire_many(WATCHERS).await?.forget();
            let time = self.epoch.elapsed().as_nanos() as u64;
            let value = [&time.to_be_bytes(), &VALUE[size_of::<u64>()..]].concat();
            connection.call((), PUT, encode(&put(key(PREFIX, number), value)));
            connection.next().await?.1.context("a put failed")?;
        }
        drop(self.backlog.acquire_many(BACKLOG).await?);
        Ok(())
    }

    async fn receive(&self, mut watches: Watches, tally: &mut Tally) -> Result<()> {
        loop {
            let events = watches.next().await?.events;
            let now = Instant::now();
            self.backlog.add_permits(events.len());
            for event in events {
                let time = event.kv.context("an event has no key")?.value.try_get_u64()?;
                tally.succeed(self.window, self.epoch + Duration::from_nanos(time), now);
            }
        }
    }
}
