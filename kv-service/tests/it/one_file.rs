//! Tests clusters that `kvd init` has set up. All machines are loopback addresses, so each node gets `--machine`.

#![expect(clippy::unwrap_used, reason = "the helpers fail the test that calls them")]

mod authentication;
mod certificate_logins;
mod contexts;
mod expiry;
mod first_start;
mod incident;
mod limits;
mod names;
mod neighbours;
mod noticing;
mod package;
mod root_password;
mod teams;
mod under_load;
mod users;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use kv_client::{Client, Context, Options};
use tempfile::TempDir;

use crate::cluster::{Node, WAIT_TIMEOUT, eventually, fake_clock, kvctl, kvd};
use crate::operator::CommandOutput;
use crate::testkit::addresses::unique_host;
use crate::testkit::programs;

/// The machines and the workstation, which share a directory.
struct Site {
    nodes: Vec<Node>,
    dir: TempDir,
    /// Whether the processes take their time from [`Site::set_clock`].
    has_fake_clock: bool,
}

async fn run(mut command: Command) -> CommandOutput {
    let began = Instant::now();
    let output = tokio::task::spawn_blocking(move || command.stdin(Stdio::null()).output().unwrap());
    CommandOutput::new(output.await.unwrap(), began.elapsed())
}

impl Site {
    /// Runs `kvd init prod` for `count` machines, and starts none.
    async fn init(count: usize) -> Self {
        let mut site = Self { nodes: Vec::new(), dir: tempfile::tempdir().unwrap(), has_fake_clock: false };
        let hosts = Vec::from_iter((0..count).map(|_| site.add_machine()));
        let target = site.path("backup");
        site.kvd(&format!("init prod {} --backup-to {}", hosts.join(" "), target.display())).await.succeeds();
        site
    }

    async fn start(count: usize) -> Self {
        let mut site = Self::init(count).await;
        site.start_all("prod/kvd.toml");
        site
    }

    fn add_machine(&mut self) -> String {
        let host = unique_host();
        let [client, peer] = [7101, 7201].map(|port| format!("{host}:{port}"));
        self.nodes.push(Node::new(&kvd(), self.dir.path(), host.clone(), &client, &peer));
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Moves the clock of the nodes and of `kvctl`. The first call must come before a node starts.
    fn set_clock(&mut self, days: i32) {
        self.has_fake_clock = true;
        fs::write(self.path("clock.new"), format!("{days:+}d")).unwrap();
        fs::rename(self.path("clock.new"), self.path("clock")).unwrap();
    }

    fn command(&self, mut program: Command, arguments: &str) -> Command {
        if self.has_fake_clock {
            fake_clock(&mut program, &self.path("clock"));
        }
        program.current_dir(self.dir.path()).args(arguments.split(' '));
        program
    }

    fn start_node(&mut self, at: usize, config: &str) {
        let host = &self.nodes[at].name;
        let mut command =
            self.command(kvd(), &format!("run --config {config} --machine {host} --dir {host}"));
        self.nodes[at].spawn(command.env("KV_LOG_SEGMENT", "1MiB")).unwrap();
    }

    fn start_all(&mut self, config: &str) {
        (0..self.nodes.len()).for_each(|at| self.start_node(at, config));
    }

    async fn kvd(&self, arguments: &str) -> CommandOutput {
        run(self.command(kvd(), arguments)).await
    }

    async fn kvctl(&self, arguments: &str) -> CommandOutput {
        run(self.command(kvctl(), &format!("--timeout 30s {arguments}"))).await
    }

    async fn as_root(&self, arguments: &str) -> CommandOutput {
        self.kvctl(&format!("--context prod/root.context {arguments}")).await
    }

    fn client(&self, context: &str) -> Client {
        let options = Options { deadline: WAIT_TIMEOUT, connect_timeout: WAIT_TIMEOUT, ..Options::default() };
        Context::read(self.path(context)).unwrap().client(options).unwrap()
    }

    /// Runs curl with the CA and root's password, so the node's certificate must name its host.
    async fn curl(&self, at: usize, path: &str) -> String {
        let login = format!("root:{}", Context::read(self.path("prod/root.context")).unwrap().password.0);
        let arguments = format!(
            "-sS --noproxy * --cacert prod/ca.pem -u {login} https://{}{path}",
            self.nodes[at].client
        );
        run(self.command(Command::new(programs::require("curl")), &arguments)).await.out
    }

    async fn wait_until_ready(&self, at: usize, context: &str) {
        let probe = format!("--context {context} -e {} health --ready", self.nodes[at].client);
        eventually("a ready node", async || (self.kvctl(&probe).await.code == Some(0)).then_some(())).await;
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.nodes.iter().for_each(|node| eprintln!("--- {}:\n{}", node.name, node.log()));
        }
    }
}

#[tokio::test]
async fn init_writes_private_files_and_overwrites_none() {
    let site = Site::init(1).await;
    for name in ["prod/kvd.toml", "prod/root.context"] {
        assert_eq!(site.path(name).metadata().unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
    let config = site.read("prod/kvd.toml");
    fs::remove_file(site.path("prod/ca.pem")).unwrap();
    site.kvd("init prod 127.0.0.1").await.fails(1, &["root.context already exists"]);
    assert!(site.read("prod/kvd.toml") == config && !site.path("prod/ca.pem").exists());
    site.kvd("init other a a").await.fails(2, &["a is listed twice"]);
    site.kvd("init other 127.0.0.1:7101").await.fails(2, &["without a port"]);
    site.kvd("init other a --backup-to backup").await.fails(2, &["relative path"]);
}

#[tokio::test]
async fn the_key_and_the_password_appear_nowhere() {
    let mut site = Site::init(1).await;
    // The only listed machine is local, so it needs no `--machine`.
    let mut command = site.command(kvd(), "run --config prod/kvd.toml --dir data --log debug");
    site.nodes[0].spawn(&mut command).unwrap();
    site.as_root("put key value").await.succeeds();
    site.as_root("snapshot save backup.kvd").await.succeeds();
    let config = site.kvd("config --config prod/kvd.toml").await.succeeds();
    assert!(config.out.contains("# tls-ca-key is set, but not shown") && config.err.is_empty(), "{config:?}");
    assert!(config.out.contains(&format!("# name = \"{}\"", site.nodes[0].name)), "{config:?}");
    let file = site.read("prod/kvd.toml");
    let key = file.split("PRIVATE KEY-----\n").nth(1).unwrap().lines().nth(1).unwrap();
    fs::write(site.path("damaged.toml"), file.replace("-----END PRIVATE KEY-----", "")).unwrap();
    let damaged = site.kvd("config --config damaged.toml").await;
    assert!(damaged.err.contains("cannot read the CA key"), "{damaged:?}");

    let mut texts =
        vec![config.out, damaged.out, damaged.err, site.as_root("status -o json").await.succeeds().out];
    texts.push(String::from_utf8_lossy(&fs::read(site.path("backup.kvd")).unwrap()).into_owned());
    for page in ["/ui/cluster", "/metrics"] {
        texts.push(site.curl(0, page).await);
    }
    assert!(texts.last().unwrap().contains("kv_certificate_expiry_timestamp_seconds"));
    texts.push(site.nodes[0].log());
    let password = Context::read(site.path("prod/root.context")).unwrap().password.0;
    assert!(!texts.iter().any(|text| text.contains(key) || text.contains(&password)));
    assert!(!file.contains(&password));
}

#[tokio::test]
async fn the_initial_password_undoes_neither_a_change_nor_a_restore() {
    let mut site = Site::start(1).await;
    site.as_root("user passwd root --save new.context").await.succeeds();
    site.kvctl("--context new.context put key value").await.succeeds();
    site.kvctl("--context new.context snapshot save backup.kvd").await.succeeds();
    site.nodes[0].wipe();
    let host = site.nodes[0].name.clone();
    site.kvd(&format!("snapshot restore backup.kvd --config prod/kvd.toml --dir {host}")).await.succeeds();
    site.start_node(0, "prod/kvd.toml");
    assert_eq!(site.kvctl("--context new.context get key").await.succeeds().out, "value");
    site.as_root("get key").await.fails(7, &[]);
}

#[tokio::test]
async fn a_member_restarts_at_an_unlisted_address_where_no_restore_may_run() {
    let mut site = Site::start(1).await;
    site.as_root("put key value").await.succeeds();
    site.as_root("snapshot save backup.kvd").await.succeeds();
    site.nodes[0].kill();
    let host = site.add_machine();
    let restore = format!("snapshot restore backup.kvd --config prod/kvd.toml --machine {host} --dir new");
    site.kvd(&restore).await.fails(2, &["not among --machines"]);
    fs::rename(site.path(&site.nodes[0].name), site.path(&host)).unwrap();
    site.start_node(1, "prod/kvd.toml");
    assert_eq!(site.as_root(&format!("-e {host}:7101 get key")).await.succeeds().out, "value");
}

#[tokio::test]
async fn a_node_opts_in_by_adding_the_key_and_keeps_its_host_names() {
    let mut site = Site::init(1).await;
    let Node { client, peer, .. } = &site.nodes[0];
    let (client, peer) = (client.clone(), peer.clone());
    site.kvctl("cert node n1 --host balancer.test").await.succeeds();
    site.kvctl("cert client app").await.succeeds();
    let old = format!(
        "run --dir data --client {client} --peer {peer} --tls-ca certs/ca.pem --tls-cert certs/n1.pem --tls-key certs/n1-key.pem"
    );
    let identity = "--tls-ca certs/ca.pem --tls-cert certs/app.pem --tls-key certs/app-key.pem";
    let mut command = site.command(kvd(), &old);
    site.nodes[0].spawn(&mut command).unwrap();
    site.kvctl(&format!("-e {client} {identity} put key value")).await.succeeds();
    site.nodes[0].kill();
    let mut command = site.command(kvd(), &format!("{old} --tls-ca-key certs/ca-key.pem"));
    site.nodes[0].spawn(&mut command).unwrap();
    // Only the new certificate names the node's address.
    assert_eq!(
        site.kvctl(&format!("-e {client} {identity} --tls-verify-host get key")).await.succeeds().out,
        "value"
    );
    let arguments =
        format!("-sS --noproxy * --cacert certs/ca.pem --connect-to ::{client} https://balancer.test/livez");
    run(site.command(Command::new(programs::require("curl")), &arguments)).await.succeeds();
    let other = old.replacen("run", "config", 1) + " --tls-ca-key certs/app-key.pem";
    site.kvd(&other).await.fails(1, &["certs/ca.pem", "no certificate for the CA key"]);
}

#[tokio::test]
async fn a_hyphen_as_the_output_file_is_standard_output() {
    let site = Site::start(1).await;
    site.as_root("put key value").await.succeeds();
    let root = "--timeout 30s --context prod/root.context";
    for (program, arguments, name) in [
        (kvctl(), format!("{root} snapshot save -"), "saved"),
        (kvd(), "snapshot convert saved - --to kvd".to_owned(), "converted"),
        (kvctl(), format!("{root} user add pay --prefix pay/ --save -"), "pay.context"),
    ] {
        let mut command = site.command(program, &arguments);
        command.stdout(fs::File::create(site.path(name)).unwrap());
        run(command).await.succeeds();
    }
    site.kvd("snapshot verify converted").await.succeeds();
    site.kvctl("--context pay.context put pay/k v").await.succeeds();
    assert!(!site.path("-").exists());

    let mut unread = site.command(kvctl(), &format!("{root} snapshot save -"));
    unread.stdout(fs::File::options().write(true).open("/dev/full").unwrap());
    run(unread).await.fails(1, &["cannot write to standard output"]);
}

#[tokio::test]
async fn a_node_that_waits_for_its_cluster_is_not_taken_for_a_slow_login() {
    let mut site = Site::init(3).await;
    site.start_node(0, "prod/kvd.toml");
    site.nodes[0].wait_for_log("waiting").await;
    eventually("the cause", async || {
        let output = run(site.command(kvctl(), "--timeout 1s --context prod/root.context member list")).await;
        assert!(!output.err.contains("login timed out"), "{output:?}");
        output.err.contains("cannot accept clients right now").then_some(())
    })
    .await;
}
