//! Tests compatibility with data from earlier releases, and the handling of binaries and data of other versions.
//!
//! The archives in `tests/fixtures` were written by the releases in their names, or have the format in their
//! names. `make.sh` in that directory creates such archives. Their members have the fixed addresses `127.0.61.1` to
//! `127.0.61.3`, so one test opens their data directories, one after the other. A backup can be restored anywhere.

mod preferred_leader;
mod replicas;

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::join_all;
use kv_client::command::Secret;
use kv_client::protocol::{Credentials, HelloRefusal, PREAMBLE, ServerHello, decode_head};
use kv_client::{Client, FRAME_LIMITS, Options};
use kv_service::backup::{Backup, BackupError, Conversion, convert};
use kv_service::internal::{ContinuousBackup, RestorePointArgs};
use raft_net::frame::FrameDecoder;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, eventually, kvctl, kvd, touch};
use crate::operator::CommandOutput;
use crate::{directory, http, raw};

/// The hello of the clients of cd7c1a0: protocol 1 to 1, and no token.
const OLD_HELLO: [u8; 3] = [1, 1, 0];

fn run(command: &mut Command) -> CommandOutput {
    CommandOutput::new(command.output().expect("the program starts"), Duration::ZERO)
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

fn kvd_etcd(node: &Node) -> Command {
    let client = format!("http://{}", node.client);
    let peer = format!("http://{}", node.peer);
    let mut command = kvd();
    command.args(["etcd", "--name", &node.name, "--data-dir"]).arg(&node.dir);
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command
}

/// An unpacked archive, and the nodes that run on it.
struct Fixture {
    name: String,
    dir: TempDir,
    nodes: Vec<Node>,
}

impl Fixture {
    fn unpack(name: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory for the test");
        let mut tar = Command::new("tar");
        run(tar.args(["--strip-components=1", "-xzf"]).arg(fixtures().join(name)).arg("-C").arg(dir.path()))
            .succeeds();
        Self { name: name.to_owned(), dir, nodes: Vec::new() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn text(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.path(name)).ok()
    }

    fn address(&self, node: usize, port: u16) -> String {
        format!("{}.{node}:{port}", self.text("net").expect("each fixture has it").trim())
    }

    /// Gives the members private addresses, so that other tests can run at the same time.
    fn move_to_own_network(&self) {
        fs::write(self.path("net"), crate::testkit::addresses::reserve_network())
            .expect("the directory is writable");
    }

    fn is_backup(&self) -> bool {
        self.path("backup").exists()
    }

    fn members(&self) -> usize {
        if self.is_backup() { 1 } else { 3 }
    }

    fn kvd(&self, arguments: &[&str], node: usize) -> Command {
        let mut command = kvd();
        command.current_dir(self.dir.path()).args(arguments);
        command.args(["--name", &format!("n{node}"), "--dir", &format!("n{node}")]);
        command.args(["--client", &self.address(node, 7101), "--peer", &self.address(node, 7201)]);
        command
    }

    /// Whether `kvd etcd` has created the data directories, or has begun to take them over.
    fn is_etcd(&self) -> bool {
        self.name.ends_with("-kvd-etcd.tar.gz") || self.name.ends_with("-takeover.tar.gz")
    }

    fn has_format(&self, format: u32) -> bool {
        let dir = if self.path("n1/member").is_dir() { "n1/member/kvd" } else { "n1" };
        self.path(&format!("{dir}/format-{format}")).exists()
    }

    fn start(&mut self) {
        let join: Vec<_> = (1..=self.members()).map(|node| self.address(node, 7201)).collect();
        let flags = self.text("flags").expect("each fixture has it");
        for node in 1..=self.members() {
            let (client, peer) = (self.address(node, 7101), self.address(node, 7201));
            let mut node = Node::new(&kvd(), self.dir.path(), format!("n{node}"), &client, &peer);
            if self.is_etcd() {
                let mut command = kvd_etcd(&node);
                node.spawn(command.args(flags.split_whitespace())).expect("kvd starts");
            } else {
                node.set_join(&join.join(","));
                node.start_with(&Vec::from_iter(flags.split_whitespace()));
            }
            self.nodes.push(node);
        }
    }

    fn kill(&mut self) {
        self.nodes.clear();
    }

    /// Repeats a command of `kvctl` until it succeeds, and returns its output.
    async fn kvctl(&self, node: usize, arguments: &str) -> String {
        let mut command = kvctl();
        command.args(["-e", &self.address(node, 7101), "--endpoints-only"]);
        if self.path("password").exists() {
            command.args(["--user", "root", "--password-file"]).arg(self.path("password"));
        }
        command.args(arguments.split(' '));
        let what = format!("kvctl {arguments} at n{node} of {}", self.name);
        eventually(&what, async || Some(run(&mut command)).filter(|said| said.code == Some(0))).await.out
    }

    /// Runs an export and removes the field `lease`, which the exports of the fixtures lack.
    async fn export(&self, node: usize, arguments: &str) -> String {
        let without_lease = |line: &str| match line.rsplit_once(r#","lease":"#) {
            Some((pair, _lease)) => format!("{pair}}}\n"),
            None => format!("{line}\n"),
        };
        self.kvctl(node, arguments).await.lines().map(without_lease).collect()
    }

    async fn has_its_data(&self) {
        for node in 1..=self.members() {
            let keys = self.export(node, "export").await;
            assert!(Some(keys) == self.text("expected.jsonl"), "{}: the keys of n{node} differ", self.name);
        }
        let members = self.kvctl(1, "member list").await;
        assert!((1..=self.members()).all(|node| members.contains(&self.address(node, 7201))), "{members}");
        if let Some(expected) = self.text("expected-members") {
            let list = http::request("POST", "/v3/cluster/member/list", b"", b"{}");
            let found =
                http::exchange(&kv_client::TcpConnector, &self.address(1, 7101), &list, WAIT_TIMEOUT).await;
            assert!(found.contains(expected.trim()), "{}: {found}", self.name);
        }
        if let Some(expected) = self.text("expected-access.jsonl") {
            let mut found = String::new();
            for list in ["user list -o json", "role list -o json", "lease keys a1 -o json"] {
                found += &self.kvctl(1, list).await;
            }
            assert_eq!(found, expected, "{}", self.name);
        }
        if let Some(revision) = self.text("old-revision") {
            let keys = self.export(1, &format!("export --rev {}", revision.trim())).await;
            assert!(Some(keys) == self.text("expected-old.jsonl"), "{}: the history differs", self.name);
            self.has_its_changes_from(revision.trim().parse().expect("a revision")).await;
        }
    }

    /// Checks that a watch gets the change of `revision`. A fixture with the file `compacted` has no earlier history.
    async fn has_its_changes_from(&self, revision: u64) {
        let login = |password: String| Credentials::Password {
            user: "root".to_owned(),
            password: Secret(password.trim().to_owned()),
        };
        let options = Options {
            credentials: self.text("password").map(login),
            deadline: WAIT_TIMEOUT,
            connect_timeout: WAIT_TIMEOUT,
            ..Options::default()
        };
        let client = Client::new([self.address(1, 7101)], options).expect("there is an endpoint");
        let first = async |since| {
            let mut watch = client.watch("history").since(since);
            timeout(WAIT_TIMEOUT, watch.next())
                .await
                .expect("an answer in time")
                .map(|update| update.revision)
        };
        assert_eq!(first(revision).await.expect("the history has the revision"), revision, "{}", self.name);
        let earlier = first(revision - 1).await;
        assert_eq!(earlier.is_err(), self.path("compacted").exists(), "{}: {earlier:?}", self.name);
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- n1 of {}:\n{}", self.name, self.text("n1.log").unwrap_or_default());
        }
    }
}

fn archives() -> Vec<String> {
    let files = fs::read_dir(fixtures()).expect("the directory exists").flatten();
    let names = files.map(|file| file.file_name().to_string_lossy().into_owned());
    let names: Vec<_> = names.filter(|name| name.ends_with(".tar.gz")).collect();
    assert!(names.len() >= 90, "{names:?}");
    names
}

/// Reads a data directory, a backup file, or the last moment of a continuous backup.
fn read_newest(source: &Path) -> Result<Backup, BackupError> {
    match ContinuousBackup::open(source)? {
        Some(continuous) => continuous.read(&RestorePointArgs::default(), &|_| {}),
        None => Backup::read(source),
    }
}

#[test]
#[ignore = "slow"]
fn the_data_of_each_release_converts_to_both_formats() {
    for name in archives() {
        let fixture = Fixture::unpack(&name);
        let source = fixture.path(if fixture.is_backup() { "backup" } else { "n1" });
        let backup = read_newest(&source).unwrap_or_else(|error| panic!("{name}: {error}"));
        let expected = fixture.text("expected.jsonl").unwrap();
        assert_eq!(backup.store().keys().count(), expected.lines().count(), "{name}");
        let root_password = backup.needs_root_password().then(|| Secret("new".to_owned()));
        for conversion in [Conversion::ToKvd, Conversion::ToEtcd { root_password }] {
            convert(&backup, &fixture.path("converted"), &conversion).unwrap();
            let copy = Backup::read(&fixture.path("converted")).unwrap();
            assert_eq!(copy.store().checkpoint(), backup.store().checkpoint(), "{name}");
        }
    }
}

async fn opens_and_accepts_writes(mut fixture: Fixture) {
    fixture.start();
    fixture.has_its_data().await;
    eventually("the directory states format 3", async || fixture.has_format(3).then_some(())).await;
    // After these writes, the log of an old release has entries of both formats.
    fixture.kvctl(1, "put new value").await;
    fixture.kvctl(1, "del new").await;
    fixture.kill();
    fixture.start();
    fixture.has_its_data().await;

    let is_format_0 = fixture.name.starts_with("cd7c1a0");
    assert_eq!((fixture.has_format(0), fixture.has_format(2)), (is_format_0, true));
}

#[tokio::test]
#[ignore = "slow"]
async fn the_data_of_each_release_opens_and_accepts_writes() {
    for name in archives() {
        let fixture = Fixture::unpack(&name);
        if !fixture.is_backup() {
            opens_and_accepts_writes(fixture).await;
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_backups_of_each_release_restore_and_accept_writes() {
    for name in archives() {
        let fixture = Fixture::unpack(&name);
        if fixture.is_backup() {
            fixture.move_to_own_network();
            run(&mut fixture.kvd(&["snapshot", "restore", "backup"], 1)).succeeds();
            opens_and_accepts_writes(fixture).await;
        }
    }
}

/// The quick run's share of the tests above.
#[tokio::test]
async fn a_cluster_of_release_0_1_10_opens_with_its_keys() {
    let mut fixture = Fixture::unpack("0863bec7-snapshot.tar.gz");
    fixture.move_to_own_network();
    fixture.start();
    assert!(Some(fixture.export(1, "export").await) == fixture.text("expected.jsonl"));
    fixture.kvctl(1, "put new value").await;
}

/// `make.sh` writes the keys under `etcd/` through the etcd API, so their entries carry proposal tags.
#[test]
fn the_tagged_entries_of_release_0_1_7_are_decoded_and_replayed() {
    let fixture = Fixture::unpack("37b16055-log.tar.gz");
    let entries = run(kvd().args(["inspect", "log", "--entries"]).arg(fixture.path("n1"))).succeeds().out;
    assert!(entries.contains(r#"put "etcd/late" "yes""#), "{entries}");
    let replayed = read_newest(&fixture.path("n1")).unwrap();
    assert_eq!(replayed.store().keys().count(), fixture.text("expected.jsonl").unwrap().lines().count());
}

#[test]
fn the_compressed_backup_of_release_0_1_7_is_read_with_its_keys() {
    let fixture = Fixture::unpack("37b16055-continuous.tar.gz");
    let backup = read_newest(&fixture.path("backup")).unwrap();
    assert_eq!(backup.store().keys().count(), fixture.text("expected.jsonl").unwrap().lines().count());
    // docs/upgrading.md names the bytes that hold these versions.
    let formats = |extension: &str, position: usize| -> BTreeSet<u8> {
        let objects = directory::contents(&fixture.path("backup")).into_iter();
        objects
            .filter(|(path, _)| path.extension().is_some_and(|found| found == extension))
            .filter_map(|(_, bytes)| Some(bytes?[position]))
            .collect()
    };
    assert!(formats("kvd", 1).contains(&4));
    assert!(formats("entries", 7).contains(&3));
}

#[tokio::test]
async fn an_undo_resumes_from_the_plan_file_of_a_release() {
    let releases = ["0039dea0", "37b16055", "b5382e0b", "b3fae264", "0863bec7"];
    join_all(releases.map(resume_undo)).await;
}

async fn resume_undo(release: &str) {
    let mut fixture = Fixture::unpack(&format!("{release}-undo.tar.gz"));
    fixture.move_to_own_network();
    fixture.start();
    assert!(!fixture.kvctl(1, "export").await.contains("lost/"));
    let revision = fixture.text("undo-revision").expect("an undo fixture has it");
    let plans = fixture.path("plans");
    let undo = format!("undo lost/ --prefix --yes --rev {} --plan-dir {}", revision.trim(), plans.display());
    fixture.kvctl(1, &undo).await;
    assert_eq!(fixture.kvctl(1, "get lost/plain").await.trim(), "one");
    assert_eq!(fixture.kvctl(1, "get lost/leased").await.trim(), "two");
    assert!(fixture.kvctl(1, "lease keys a1").await.contains("lost/leased"));
}

#[test]
fn an_inspection_shows_data_of_format_0_and_changes_nothing() {
    let fixture = Fixture::unpack("cd7c1a0-snapshot.tar.gz");
    let before = directory::contents(&fixture.path("n1"));
    let inspect =
        |arguments: &[&str]| run(kvd().arg("inspect").args(arguments).arg(fixture.path("n1"))).succeeds().out;
    let entries = inspect(&["log", "--entries"]);
    assert!(entries.contains("count/late") && !entries.contains("unknown"), "{entries}");
    assert!(inspect(&["snapshot", "--keys"]).contains("key/0001"));
    assert!(directory::contents(&fixture.path("n1")) == before);
}

#[tokio::test]
async fn a_directory_of_a_newer_program_is_refused_and_stays_unchanged() {
    let mut cluster = Cluster::start(1);
    cluster.leader().await;
    let node = &mut cluster.nodes[0];
    node.kill();
    touch(&node.dir.join("format-99"));
    let before = directory::contents(&node.dir);
    let words = ["has format 99", "upgrade this binary"];
    run(&mut node.command()).fails(1, &words);
    for command in ["recover --yes --dir", "inspect log", "inspect meta", "inspect snapshot"] {
        run(kvd().args(command.split(' ')).arg(&node.dir)).fails(1, &words);
    }
    assert!(directory::contents(&node.dir) == before);
}

/// Reads a preamble and one frame, and returns the head of the frame.
fn read_hello(stream: &mut TcpStream) -> Vec<u8> {
    let (mut decoder, mut inbox) = (FrameDecoder::new(FRAME_LIMITS), BytesMut::new());
    stream.read_exact(&mut [0; PREAMBLE.len()]).expect("a preamble");
    loop {
        if let Some(frame) = decoder.decode(&mut inbox).expect("a frame") {
            return frame.head.to_vec();
        }
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("a whole frame");
        inbox.extend_from_slice(&byte);
    }
}

#[tokio::test]
async fn a_client_of_another_version_learns_which_side_to_upgrade() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    // The newer hello supports the protocols 8 to 9, and continues with bytes that this version cannot decode.
    for (hello, advice) in [(&OLD_HELLO[..], "upgrade the client"), (&[8, 9, 255, 255], "upgrade the node")] {
        let mut stream = raw::dial(&cluster.nodes[0].client);
        stream.write_all(&[&PREAMBLE[..], &raw::frame(hello, &[])].concat()).unwrap();
        let answer = decode_head(&read_hello(&mut stream)).unwrap();
        let ServerHello::Refused(refusal @ HelloRefusal::Protocol { .. }) = answer else {
            panic!("{answer:?}")
        };
        assert!(refusal.to_string().ends_with(advice), "{refusal}");
    }
    for (address, newer, own) in
        [(&cluster.nodes[0].client, b"\0kv\x09", PREAMBLE), (&cluster.nodes[0].peer, b"RFT\x09", *b"RFT\x01")]
    {
        let (mut stream, mut answer) = (raw::dial(address), [0; 4]);
        stream.write_all(newer).unwrap();
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(answer, own);
    }
}
