//! Compares the figures in the manual with the limits.

use std::fs;

use super::eviction::{EVICTION_INTERVAL, STALLED_STREAM_TIME};
use super::*;

fn size(bytes: usize) -> String {
    match bytes.trailing_zeros() {
        20.. => format!("{} MiB", bytes >> 20),
        10.. => format!("{} KiB", bytes >> 10),
        _ => format!("{bytes} bytes"),
    }
}

fn time(duration: Duration) -> String {
    format!("{} s", duration.as_secs_f64())
}

fn count(number: u64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

fn sizing_page() -> String {
    fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/sizing.md")).unwrap()
}

#[test]
fn sizing_table_matches_the_limits() {
    let expected = [
        ("unread responses per stream", size(MAX_UNREAD_BYTES)),
        ("expected results of in-flight writes per connection", size(MAX_EXPECTED_RESULT_BYTES)),
        ("in-flight requests per native connection", count(MAX_REQUESTS_PER_CONNECTION as u64)),
        ("HTTP request headers", size(MAX_HTTP_HEADER_BYTES)),
        ("large requests from all unauthenticated clients", size(MAX_ANONYMOUS_REQUEST_BYTES)),
        ("concurrent backup downloads per node", count(MAX_BACKUPS_PER_NODE as u64)),
        ("time to receive a request", time(REQUEST_ARRIVAL_TIMEOUT)),
        ("time to receive the next 64 KiB of a gRPC message", time(PARTIAL_MESSAGE_TIMEOUT)),
        ("time to receive HTTP/1 headers", time(connections::HTTP_HEADER_TIMEOUT)),
        ("stalled native frame", time(STALL_TIMEOUT)),
        ("stalled reader of a large etcd API range or backup", time(UNREAD_RESPONSE_TIMEOUT)),
        ("silent HTTP/2 client", time(HTTP2_PING_INTERVAL)),
    ];
    let page = sizing_page();
    let rows = page.lines().skip_while(|line| !line.starts_with("| limit | value |")).skip(2);
    let documented: Vec<_> = rows
        .map_while(|row| {
            let mut cells = row.strip_prefix("| ")?.split(" | ");
            Some((cells.next()?, cells.next()?.to_owned()))
        })
        .collect();
    assert_eq!(documented, expected, "update the table of fixed limits in docs/sizing.md");
}

#[test]
fn sizing_text_matches_the_limits() {
    let page = sizing_page().replace('\n', " ");
    for phrase in [
        format!("--request-memory + {}", size(BUDGET_RESERVE_BYTES)),
        format!("{0} for requests and {0} for streams", size(GUARANTEED_CONNECTION_BYTES)),
        format!("watches (about {} each)", size(WATCH_COST_BYTES)),
        format!("held much more for {}", time(EVICTION_INTERVAL)),
        format!("less than {} in {}", size(MAX_UNREAD_BYTES), time(STALLED_STREAM_TIME)),
        format!("`--max-concurrent-streams` ({})", count(DEFAULT_CALLS_PER_CONNECTION as u64)),
        format!("the next {} of a gRPC message", size(MIN_MESSAGE_PROGRESS_BYTES)),
        format!("{} per request", size(windows::STREAM_WINDOW_BYTES)),
        format!("{} per connection", size(windows::CONNECTION_WINDOW_BYTES as usize)),
        format!("has uploaded {}", size(windows::MIN_UPLOAD_BYTES)),
        format!("grow by {}", size(windows::WINDOW_GROWTH_BYTES)),
        format!("visit more than {} keys", count(MAX_VISITS_PER_WRITE)),
    ] {
        assert!(page.contains(&phrase), "docs/sizing.md does not say {phrase:?}; update it");
    }
}
