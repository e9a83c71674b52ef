//! Reads etcd's v2 store from its newest Raft snapshot, `snap/TERM-INDEX.snap`, to find v2 keys written by clients.
//!
//! The store is a JSON tree, with the members under `/0` and client keys under `/1`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use prost::Message;
use serde_json::Value;

use crate::config::time;

const CLIENT_KEYS: &str = "/1";

/// Length of the numeric key name that a `POST` generates.
const NUMBER_DIGITS: usize = 20;

#[derive(Message)]
struct SnapFile {
    #[prost(uint32, tag = "1")]
    checksum: u32,
    #[prost(bytes = "vec", tag = "2")]
    snapshot: Vec<u8>,
}

#[derive(Message)]
struct RaftSnapshot {
    #[prost(bytes = "vec", tag = "1")]
    store: Vec<u8>,
}

/// The v2 store as of log entry `index`. Empty if there is no snapshot yet.
#[derive(Default)]
pub(super) struct V2Store {
    pub(super) index: u64,
    pub(super) tree: Value,
}

/// A v2 API request.
#[derive(PartialEq, Eq, Message)]
pub(super) struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    value: Vec<u8>,
    #[prost(bool, tag = "5")]
    is_directory: bool,
    #[prost(bytes = "vec", tag = "6")]
    previous_value: Vec<u8>,
    #[prost(uint64, tag = "7")]
    previous_index: u64,
    #[prost(bool, optional, tag = "8")]
    must_exist: Option<bool>,
    /// In nanoseconds since 1970, or 0 for no TTL.
    #[prost(uint64, tag = "9")]
    expiration: u64,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
    #[prost(bool, tag = "17")]
    is_refresh: bool,
    /// The leader's time. Set in a `SYNC` request, which deletes the keys that have expired by then.
    #[prost(uint64, tag = "15")]
    time: u64,
}

#[derive(Message)]
struct Wrapper {
    #[prost(message, optional, tag = "2")]
    request: Option<V2Request>,
}

impl V2Request {
    /// Decodes a log entry if it can change v2 client keys. etcd logs v2 requests either bare or inside a `Wrapper`.
    pub(super) fn from_entry(data: &[u8]) -> Option<Self> {
        let request = match Wrapper::decode(data).map(|wrapper| wrapper.request) {
            Ok(None) => return None,
            // Require a method, because the string "POST" in a bare request also happens to decode as a nested message.
            Ok(Some(request)) if !request.method.is_empty() => request,
            _ => Self::decode(data).ok()?,
        };
        (request.method == "SYNC" || request.path.starts_with(CLIENT_KEYS.as_bytes())).then_some(request)
    }
}

impl V2Store {
    /// Reads the newest snapshot up to the entry `applied`. Returns `None` if it is unreadable.
    pub(super) fn read(snap_dir: &Path, applied: u64) -> Option<Self> {
        let mut snapshots = BTreeMap::new();
        for path in snap_dir.read_dir().ok()?.flatten().map(|file| file.path()) {
            let index =
                path.file_name()?.to_str().and_then(|name| name.strip_suffix(".snap")?.split_once('-'));
            if let Some(index) = index.and_then(|(_term, index)| u64::from_str_radix(index, 16).ok()) {
                snapshots.insert(index, path);
            }
        }
        let Some((index, path)) = snapshots.range(..=applied).next_back() else {
            return Some(Self::default());
        };
        let file = SnapFile::decode(&fs::read(path).ok()?[..]).ok()?;
        if crc32c::crc32c(&file.snapshot) != file.checksum {
            return None;
        }
        let tree = serde_json::from_slice(&RaftSnapshot::decode(&file.snapshot[..]).ok()?.store).ok()?;
        Some(Self { index: *index, tree })
    }

    /// Replays `requests` and returns the keys that clients would see at `now`, ignoring empty directories.
    pub(super) fn live_keys(&self, requests: &[(u64, V2Request)], now: SystemTime) -> Vec<String> {
        let mut nodes = Nodes::default();
        nodes.load(CLIENT_KEYS, &self.tree["Root"]["Children"]["1"], now);
        for (index, request) in requests.iter().filter(|(index, _)| *index > self.index) {
            nodes.apply(*index, request);
        }
        nodes.expire(now);
        let keys = nodes.by_path.iter().filter(|(_, node)| node.value.is_some());
        keys.filter_map(|(path, _)| path.strip_prefix(CLIENT_KEYS)).map(str::to_owned).collect()
    }
}

struct Node {
    /// `None` for a directory.
    value: Option<Vec<u8>>,
    expires_at: Option<SystemTime>,
}

/// The keys and the explicit directories, by path.
#[derive(Default)]
struct Nodes {
    by_path: BTreeMap<String, Node>,
    /// The numbered keys that clients have deleted. A `POST` creates such a key, to append to a queue.
    dequeued: BTreeSet<String>,
}

fn is_numbered(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    name.len() == NUMBER_DIGITS && name.bytes().all(|byte| byte.is_ascii_digit())
}

fn unix_time(nanoseconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_nanos(nanoseconds)
}

impl Nodes {
    fn load(&mut self, path: &str, node: &Value, now: SystemTime) {
        let children = node["Children"].as_object();
        let value = node["Value"].as_str().filter(|_| children.is_none()).map(Vec::from);
        // Go writes the year 1 for a key without a TTL.
        let expiry = node["ExpireTime"].as_str().filter(|time| !time.starts_with("0001-"));
        let expires_at = expiry.and_then(|time| time::parse(time, now).ok());
        self.by_path.insert(path.to_owned(), Node { value, expires_at });
        for (name, child) in children.into_iter().flatten() {
            self.load(&format!("{path}/{name}"), child, now);
        }
    }

    /// Applies a v2 request. A `previous_index` condition is assumed to hold if the key exists.
    fn apply(&mut self, index: u64, request: &V2Request) {
        let path = String::from_utf8_lossy(&request.path).into_owned();
        let old = self.by_path.get(&path);
        let old_value = old.and_then(|node| node.value.clone());
        let needs_key = request.must_exist == Some(true) || request.previous_index != 0 || request.is_refresh;
        let is_refused = match old {
            _ if !request.previous_value.is_empty() => old_value.as_ref() != Some(&request.previous_value),
            Some(_) => request.must_exist == Some(false),
            None => needs_key,
        };
        let value = if request.is_refresh { old_value } else { Some(request.value.clone()) };
        let node = Node {
            value: value.filter(|_| !request.is_directory),
            expires_at: (request.expiration != 0).then(|| unix_time(request.expiration)),
        };
        match &*request.method {
            "SYNC" => self.expire(unix_time(request.time)),
            "POST" => _ = self.by_path.insert(format!("{path}/#{index:020}"), node),
            "DELETE" if is_numbered(&path) => self.dequeue(path),
            // The root is read-only.
            _ if is_refused || path == CLIENT_KEYS => {}
            "PUT" => _ = self.by_path.insert(path, node),
            "DELETE" if request.is_recursive => self.remove_tree(&path),
            "DELETE" => _ = self.by_path.remove(&path),
            _ => {}
        }
    }

    /// Deletes a numbered key. The WAL does not record the number that a `POST` assigned, so an unknown number is assumed
    /// to mean the oldest posted key in the directory.
    fn dequeue(&mut self, path: String) {
        let is_first_delete = self.dequeued.insert(path.clone());
        if self.by_path.remove(&path).is_none() && is_first_delete {
            let directory = &path[..path.len() - NUMBER_DIGITS];
            // Posted keys are stored as `#INDEX`, and `$` follows `#` in ASCII.
            self.by_path.extract_if(format!("{directory}#")..format!("{directory}$"), |_, _| true).next();
        }
    }

    fn expire(&mut self, now: SystemTime) {
        let expired = self.by_path.iter().filter(|(_, node)| node.expires_at.is_some_and(|time| time <= now));
        let paths: Vec<_> = expired.map(|(path, _)| path.clone()).collect();
        for path in paths {
            self.remove_tree(&path);
        }
    }

    fn remove_tree(&mut self, path: &str) {
        self.by_path.remove(path);
        // `0` follows `/` in ASCII, so this range covers all descendants.
        self.by_path.extract_if(format!("{path}/")..format!("{path}0"), |_, _| true).for_each(drop);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn request(method: &str, key: &str) -> V2Request {
        V2Request { method: method.into(), path: format!("/1{key}").into(), ..V2Request::default() }
    }

    fn keys_after(requests: Vec<V2Request>) -> Vec<String> {
        let key = |expiry| json!({"Value": "v", "Children": null, "ExpireTime": expiry});
        let keys =
            json!({"a": key("0001-01-01T00:00:00Z"), "old": key("2020-01-01T10:00:00.123456789+02:00")});
        let directory = json!({"Children": {"d": {"Value": "", "Children": keys}}});
        let store = V2Store { index: 0, tree: json!({"Root": {"Children": {"1": directory}}}) };
        let decoded = requests.iter().map(|request| V2Request::from_entry(&request.encode_to_vec()).unwrap());
        store.live_keys(&Vec::from_iter((1..).zip(decoded)), SystemTime::now())
    }

    #[test]
    fn only_keys_that_a_client_could_read_are_live() {
        for no_op in [
            request("DELETE", "/d"),
            V2Request { is_recursive: true, ..request("DELETE", "") },
            V2Request { previous_value: b"other".into(), ..request("DELETE", "/d/a") },
            V2Request { must_exist: Some(true), ..request("PUT", "/b") },
            V2Request { expiration: 1, ..request("PUT", "/b") },
            V2Request { is_directory: true, ..request("PUT", "/b") },
        ] {
            assert_eq!(keys_after(vec![no_op]), ["/d/a"]);
        }
        let delete = V2Request { is_recursive: true, ..request("DELETE", "/d") };
        assert_eq!(keys_after(vec![request("PUT", "/d2"), delete]), ["/d2"]);
        let post = || request("POST", "/queue");
        let take = || request("DELETE", "/queue/00000000000000000007");
        assert_eq!(keys_after(vec![post(), post(), take(), take()]).len(), 2);
    }
}
