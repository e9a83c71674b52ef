//! Checks with `porcupine-rs` that each key in the file from `cargo xtask chaos --history FILE` is linearizable.
//! The test `replica_faults` writes the same format to `KV_HISTORY`, with one key for each seed.
//!
//! As a control, the checker must reject the same history once it includes the run's serializable reads, some of which
//! are stale.

mod model;

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::ExitCode;
use std::time::Duration;

use porcupine_rs::{CheckResult, Operation, check_operations_timeout};

use model::{Call, Key};

/// Porcupine's memory grows with the square of a history's length, so longer histories are split where possible.
const SEGMENT_CALLS: usize = 500;
const SEGMENT_TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

fn run() -> Result<(), Box<dyn Error>> {
    let path = std::env::args().nth(1).ok_or("usage: check-history FILE")?;
    let keys = read(&path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let mut total = 0;
    let mut unknown = 0;
    for calls in keys.values() {
        let linearizable = calls.iter().filter(|call| !call.is_serializable);
        total += linearizable.clone().count();
        unknown += linearizable.clone().filter(|call| call.is_unknown).count();
        for segment in split(linearizable) {
            match check_operations_timeout(&segment, SEGMENT_TIMEOUT) {
                CheckResult::Ok => {}
                CheckResult::Illegal => {
                    return Err(format!("{} is not linearizable", describe(&segment)).into());
                }
                CheckResult::Unknown => {
                    return Err(format!("the check of {} timed out", describe(&segment)).into());
                }
            }
        }
    }
    println!(
        "linearizable: {total} operations on {} keys, including {unknown} with an unknown outcome",
        keys.len()
    );

    let stale = keys
        .values()
        .flat_map(|calls| split(calls.iter()))
        .find(|segment| check_operations_timeout(segment, SEGMENT_TIMEOUT) == CheckResult::Illegal)
        .ok_or("the control was not rejected: record a longer run, so that it has a stale read")?;
    println!("control rejected: with serializable reads, {} is not linearizable", describe(&stale));
    Ok(())
}

/// Returns each key's calls, in the order in which they began.
fn read(path: &str) -> Result<BTreeMap<String, Vec<Call>>, Box<dyn Error>> {
    let mut keys: BTreeMap<String, Vec<Call>> = BTreeMap::new();
    for line in BufReader::new(File::open(path)?).lines() {
        let call: Call = serde_json::from_str(&line?)?;
        keys.entry(call.key.clone()).or_default().push(call);
    }
    for calls in keys.values_mut() {
        calls.sort_by_key(|call| call.began_ns);
    }
    Ok(keys)
}

/// Splits a key's history at overwrites that overlap no other call. Every valid order passes through the state that
/// such a write leaves, so the history is linearizable exactly if all segments are.
fn split<'a>(calls: impl Iterator<Item = &'a Call>) -> Vec<Vec<Operation<Key>>> {
    let mut calls = calls.peekable();
    let mut segments = Vec::new();
    let mut segment = Vec::new();
    let mut busy_until = i64::MIN;
    while let Some(call) = calls.next() {
        let is_alone =
            busy_until < call.began_ns && calls.peek().is_some_and(|next| call.ended_ns < next.began_ns);
        busy_until = busy_until.max(call.ended_ns);
        segment.push(operation(call.clone()));
        if is_alone
            && segment.len() >= SEGMENT_CALLS
            && let Some(overwrite) = call.as_overwrite()
        {
            segments.push(segment);
            segment = vec![operation(overwrite)];
        }
    }
    segments.push(segment);
    segments
}

fn operation(call: Call) -> Operation<Key> {
    Operation {
        client_id: None,
        call_time: call.began_ns,
        return_time: call.ended_ns,
        op: call,
        metadata: None,
    }
}

fn describe(segment: &[Operation<Key>]) -> String {
    let first = &segment[0].op;
    let last = &segment[segment.len() - 1].op;
    format!(
        "key {} from {:.3} to {:.3} s",
        first.key,
        first.began_ns as f64 / 1e9,
        last.ended_ns as f64 / 1e9
    )
}
