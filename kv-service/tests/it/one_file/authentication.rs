//! A node with `initial-root-hash` requires a login, whatever its data and the other members' files say.

use super::*;

const ADVICE: &str = "remove that setting from each member's config file";

impl Site {
    /// Writes `open.toml`, which lacks only the hash.
    fn write_open_config(&self) {
        let config = self.read("prod/kvd.toml");
        let lines = Vec::from_iter(config.lines().filter(|line| !line.starts_with("initial-root-hash")));
        fs::write(self.path("open.toml"), lines.join("\n")).unwrap();
    }

    async fn as_stranger(&self, at: usize, arguments: &str) -> CommandOutput {
        self.kvctl(&format!("-e {} --endpoints-only --tls-ca prod/ca.pem {arguments}", self.nodes[at].client))
            .await
    }

    /// Calls the JSON gateway of the first node.
    async fn post(&self, path: &str, token: &str, body: &str) -> serde_json::Value {
        let url = format!("https://{}/v3/{path}", self.nodes[0].client);
        let arguments =
            format!("-sS --noproxy * --cacert prod/ca.pem -H Authorization:{token} -d {body} {url}");
        let response = run(self.command(Command::new(programs::require("curl")), &arguments)).await;
        serde_json::from_str(&response.out).unwrap()
    }

    fn restart_node(&mut self, at: usize, config: &str) {
        self.nodes[at].kill();
        self.start_node(at, config);
    }
}

#[tokio::test]
async fn a_restored_open_store_requires_a_login_from_the_first_request() {
    let mut site = Site::init(1).await;
    site.write_open_config();
    site.start_node(0, "open.toml");
    for command in ["put key secret", "role add a", "role add b", "role add c", "snapshot save open.kvd"] {
        site.as_stranger(0, command).await.succeeds();
    }
    site.nodes[0].wipe();
    let host = &site.nodes[0].name;
    site.kvd(&format!("snapshot restore open.kvd --config prod/kvd.toml --dir {host}")).await.succeeds();
    site.start_node(0, "prod/kvd.toml");
    site.as_stranger(0, "get key").await.fails(7, &[]);
    assert_eq!(site.as_root("get key").await.succeeds().out, "secret");
}

#[tokio::test]
async fn only_a_change_to_the_file_allows_disabling_authentication() {
    let mut site = Site::start(1).await;
    site.write_open_config();
    site.as_root("user passwd root --save new.context").await.succeeds();
    let refused = site.kvctl("--context new.context auth disable").await;
    assert!(refused.code != Some(0) && refused.err.contains(ADVICE), "{refused:?}");
    let password = Context::read(site.path("new.context")).unwrap().password.0;
    let login =
        site.post("auth/authenticate", "", &format!(r#"{{"name":"root","password":"{password}"}}"#)).await;
    let refused = site.post("auth/disable", login["token"].as_str().unwrap(), "{}").await;
    assert!(refused.to_string().contains(ADVICE), "{refused}");

    site.restart_node(0, "open.toml");
    site.kvctl("--context new.context auth disable").await.succeeds();
    site.as_stranger(0, "put key open").await.succeeds();

    site.restart_node(0, "prod/kvd.toml");
    site.as_stranger(0, "get key").await.fails(7, &[]);
    assert_eq!(site.kvctl("--context new.context get key").await.succeeds().out, "open");
    site.as_root("get key").await.fails(7, &[]);
}

#[tokio::test]
async fn one_member_with_the_hash_enables_authentication_without_leading() {
    let mut site = Site::init(3).await;
    site.write_open_config();
    site.start_all("open.toml");
    site.as_stranger(0, "put key secret").await.succeeds();
    site.nodes[0].kill();
    // After this write, the others have a leader and a longer log.
    site.as_stranger(1, "put other value").await.succeeds();
    site.start_node(0, "prod/kvd.toml");
    site.as_stranger(0, "get key").await.fails(7, &[]);
    let as_root_at = |at: usize, command| format!("-e {} --endpoints-only {command}", site.nodes[at].client);
    assert_eq!(site.as_root(&as_root_at(0, "get key")).await.succeeds().out, "secret");
    site.as_stranger(1, "get key").await.fails(7, &[]);
    eventually("the refusal at another member", async || {
        site.as_root(&as_root_at(1, "auth disable")).await.err.contains(ADVICE).then_some(())
    })
    .await;
}

#[tokio::test]
async fn kvd_etcd_applies_the_hash_from_the_environment() {
    let mut site = Site::init(1).await;
    let config: toml::Table = site.read("prod/kvd.toml").parse().unwrap();
    let Node { client, peer, .. } = &site.nodes[0];
    let flags = format!(
        "etcd --listen-client-urls http://{client} --advertise-client-urls http://{client} --listen-peer-urls \
         http://{peer} --initial-advertise-peer-urls http://{peer} --initial-cluster default=http://{peer}"
    );
    let anonymous_put = format!("-e {client} put key value");
    let mut command = site.command(kvd(), &flags);
    command.env("KV_INITIAL_ROOT_HASH", config["initial-root-hash"].as_str().unwrap());
    site.nodes[0].spawn(command.env("KV_LOG_SEGMENT", "1MiB")).unwrap();
    site.kvctl(&anonymous_put).await.fails(7, &[]);
}

#[tokio::test]
async fn the_files_and_data_of_release_0_1_10_require_a_login_even_after_auth_disable() {
    let mut site = Site { nodes: Vec::new(), dir: tempfile::tempdir().unwrap(), has_fake_clock: false };
    let mut tar = site.command(Command::new("tar"), "--strip-components=1 -xzf");
    tar.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/init/0863bec7.tar.gz"));
    run(tar).await.succeeds();
    for (at, data) in ["enabled", "disabled"].into_iter().enumerate() {
        let host = site.add_machine();
        fs::rename(site.path(data), site.path(&host)).unwrap();
        site.start_node(at, "prod/kvd.toml");
        site.as_stranger(at, "get app/key").await.fails(7, &[]);
        for context in ["prod/root.context", "app.context"] {
            let read = site.kvctl(&format!("--context {context} -e {host}:7101 get app/key")).await;
            assert_eq!(read.succeeds().out, "value");
        }
        site.nodes[at].kill();
    }
}
