//! Reads the durations of event loop iterations (*turns*) from the nodes' metrics.

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster::Cluster;
use crate::markdown::time;

const BUCKET: &str = "kv_loop_turn_seconds_bucket{le=\"";
const LONGEST: &str = "kv_loop_longest_turn_seconds ";

/// The turns of all nodes since their start. It is empty for a version of kvd without these metrics.
#[derive(Default)]
pub(super) struct Turns {
    /// Ascending bounds in seconds, each with the number of turns that were at most this long.
    buckets: Vec<(f64, u64)>,
    pub(super) longest: Option<f64>,
}

impl Turns {
    pub(super) async fn read(cluster: &Cluster) -> Result<Self> {
        let mut turns = Self::default();
        for address in cluster.addresses() {
            let page =
                fetch(address).await.with_context(|| format!("cannot read the metrics of {address}"))?;
            for line in page.lines() {
                turns.add(line).with_context(|| format!("{address} returned an invalid metric: {line}"))?;
            }
        }
        Ok(turns)
    }

    fn add(&mut self, line: &str) -> Result<()> {
        if let Some(seconds) = line.strip_prefix(LONGEST) {
            self.longest = Some(self.longest.unwrap_or(0.0).max(seconds.parse()?));
        } else if let Some(bucket) = line.strip_prefix(BUCKET) {
            let (bound, count) = bucket.split_once("\"} ").context("expected only the label le")?;
            let (bound, count): (f64, u64) = (bound.parse()?, count.parse()?);
            match self.buckets.binary_search_by(|bucket| bucket.0.total_cmp(&bound)) {
                Ok(position) => self.buckets[position].1 += count,
                Err(position) => self.buckets.insert(position, (bound, count)),
            }
        }
        Ok(())
    }

    /// Describes the highest bucket that has grown.
    pub(super) fn longest_since(&self, before: &Self) -> String {
        let (mut text, mut lower_bound, mut shorter) = ("-".to_owned(), 0.0, 0);
        for (&(bound, count), &(_, old)) in self.buckets.iter().zip(&before.buckets) {
            let new = count.saturating_sub(old);
            if new > shorter {
                text = if bound.is_finite() {
                    format!("≤ {}", time(bound))
                } else {
                    format!("> {}", time(lower_bound))
                };
            }
            (lower_bound, shorter) = (bound, new);
        }
        text
    }
}

/// Uses HTTP/1.0, whose answer has no chunks and ends with the connection.
async fn fetch(address: &str) -> Result<String> {
    let (mut socket, mut page) = (TcpStream::connect(address).await?, String::new());
    socket.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes()).await?;
    socket.read_to_string(&mut page).await?;
    let status = page.lines().next().unwrap_or_default();
    ensure!(status.contains(" 200 "), "the response begins with {status:?}, expected the status 200");
    Ok(page)
}
