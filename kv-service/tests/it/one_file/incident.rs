//! A team finds out who changed its keys and when, and undoes that, with nothing but its context and `kvctl`.

use std::time::{Duration, SystemTime};

use kv_client::internal::time::Time;
use kv_client::{Stamp, Trigger};
use serde_json::Value;

use super::*;

/// A directory with a copy of `kvctl`, and no `kvd` that could read the backup.
struct Workstation(PathBuf);

impl Workstation {
    async fn new(site: &Site) -> Self {
        let dir = site.path("workstation");
        fs::create_dir_all(dir.join("config")).unwrap();
        let mut copy = Command::new("cp");
        copy.arg(kvctl().get_program()).arg(site.path("pay.context")).arg(&dir);
        run(copy).await.succeeds();
        Self(dir)
    }

    async fn sh(&self, script: &str) -> CommandOutput {
        let mut shell = Command::new("/bin/sh");
        shell.current_dir(&self.0).env_clear().env("PATH", &self.0).env("HOME", &self.0);
        shell
            .env("KV_CONTEXT", "pay.context")
            .args(["-c", &script.replacen("kvctl", "kvctl --timeout 30s", 1)]);
        run(shell).await
    }

    async fn json(&self, arguments: &str) -> Vec<Value> {
        let output = self.sh(&format!("kvctl -o json {arguments}")).await.succeeds();
        output.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// Returns a time after all earlier writes and before all later ones.
async fn moment() -> String {
    tokio::time::sleep(Duration::from_millis(5)).await;
    let time = Time::from_system_time(SystemTime::now());
    tokio::time::sleep(Duration::from_millis(5)).await;
    time.to_string()
}

async fn start(count: usize) -> (Site, Workstation) {
    let site = Site::start(count).await;
    site.as_root("user add pay --prefix pay/ --save pay.context").await.succeeds();
    site.as_root("user add oncall --prefix pay/ --save oncall.context").await.succeeds();
    let team = Workstation::new(&site).await;
    (site, team)
}

/// Returns a time at which `limit` had its good value.
async fn play(site: &Site, team: &Workstation, limit: &str) -> String {
    fs::write(team.0.join("config/limit"), limit).unwrap();
    fs::write(team.0.join("config/url"), "db").unwrap();
    team.sh("kvctl apply config/ --prefix pay/config/ --yes").await.succeeds();
    let good = moment().await;
    for command in ["put pay/config/limit 0", "del pay/config/url"] {
        site.kvctl(&format!("--context oncall.context {command}")).await.succeeds();
    }
    let bad = moment().await;

    let [change, applied] = &team.json("history pay/config/limit --limit 2").await[..] else {
        panic!("two changes")
    };
    assert_eq!(
        [&change["user"], &change["value"], &applied["user"], &applied["value"]],
        ["oncall", "0", "pay", limit]
    );
    let times = [applied["time"].as_str().unwrap(), &good, change["time"].as_str().unwrap(), &bad];
    assert!(times.is_sorted(), "{times:?}");
    let current = team.json("get pay/config/limit").await.remove(0);
    assert_eq!([&current["user"], &current["time"]], [&change["user"], &change["time"]]);
    let since = team.json(&format!("history pay/ --prefix --since {good} --before {bad}")).await;
    assert_eq!(
        Vec::from_iter(since.iter().map(|line| [&line["user"], &line["event"]])),
        [["oncall", "delete"], ["oncall", "put"]]
    );
    assert_eq!(team.json(&format!("history pay/config/limit --before {good}")).await[0], *applied);

    let keys = team.sh(&format!("kvctl get pay/config/ --prefix --at {good}")).await.succeeds().out;
    assert_eq!(keys, format!("pay/config/limit\t{limit}\npay/config/url\tdb\n"));
    assert_eq!(team.json(&format!("ls pay/ --at {good}")).await[0]["keys"], 2);
    assert_eq!(team.json(&format!("ls pay/ --at {bad}")).await[0]["keys"], 1);
    assert_eq!(team.json(&format!("export --prefix pay/config/ --at {good}")).await[0]["value"], limit);

    // Without --as-of, only the deleted key returns.
    let dry_run = team.sh(&format!("kvctl undo pay/config/ --prefix --to-time {good}")).await.succeeds();
    let printed =
        dry_run.err.lines().find_map(|line| Some(line.split_once("to apply this plan: ")?.1)).unwrap();
    team.sh(&printed.replace("--timeout 30s", "")).await.succeeds();
    assert_eq!(
        team.sh("kvctl get pay/config/ --prefix").await.out,
        "pay/config/limit\t0\npay/config/url\tdb\n"
    );
    team.sh(&format!("kvctl undo pay/config/ --prefix --to-time {good} --as-of {bad} --yes"))
        .await
        .succeeds();
    team.sh("kvctl apply config/ --prefix pay/config/ --exit-code").await.succeeds();
    good
}

#[tokio::test]
async fn a_team_finds_and_undoes_a_bad_change_after_a_leader_change_and_a_restart() {
    let (mut site, team) = start(3).await;
    let first = play(&site, &team, "100").await;
    site.as_root("leader move").await.succeeds();
    play(&site, &team, "200").await;
    site.nodes.iter_mut().for_each(|node| node.kill());
    site.start_all("prod/kvd.toml");
    let last = play(&site, &team, "300").await;
    for node in &site.nodes {
        let get =
            format!("kvctl -e {} get pay/config/limit --at {first} --consistency serializable", node.client);
        assert_eq!(team.sh(&get).await.succeeds().out, "100");
    }

    site.kvctl("--context oncall.context put pay/note hello").await.succeeds();
    let note = team.json("get pay/note").await.remove(0);
    site.as_root("user del oncall").await.succeeds();
    site.as_root("put other/key value").await.succeeds();
    site.as_root(&format!("compact {}", note["mod_revision"].as_u64().unwrap() + 1)).await.succeeds();
    assert!(note["user"] == "oncall" && team.json("get pay/note").await[0] == note);
    team.sh(&format!("kvctl get pay/note --at {last}")).await.fails(3, &["only reaches back to revision"]);
    team.sh("kvctl get pay/note --at 2100-01-01T00:00Z").await.fails(3, &["in the future"]);
    let partial = team.sh(&format!("kvctl history pay/note --since {last}")).await;
    assert!(partial.out.contains("oncall"), "{partial:?}");
    partial.fails(3, &["only reaches back to revision", "cannot run kvd"]);
    let undo = team.sh(&format!("kvctl undo pay/note --to-time {last}")).await;
    undo.fails(1, &["only reaches back to revision", "cannot run kvd"]);
    team.sh(&format!("kvctl history other/ --prefix --since {}", moment().await)).await.fails(7, &[]);
    let from_backup = site.as_root(&format!("history pay/note --since {last} -o json")).await.succeeds();
    let from_backup: Value = serde_json::from_str(&from_backup.out).unwrap();
    assert_eq!([&from_backup["user"], &from_backup["time"]], [&note["user"], &note["time"]]);
}

#[tokio::test]
async fn a_watch_and_a_scan_name_the_writer_and_an_expiry() {
    let (site, team) = start(1).await;
    let pay = site.client("pay.context");
    let mut watch = pay.watch_prefix("pay/").start().await.unwrap().stamped();
    let began = SystemTime::now() - Duration::from_millis(1);
    site.kvctl("--context oncall.context put pay/a 1").await.succeeds();
    pay.put("pay/b", "2").await.unwrap();
    let mut scan = pay.prefix("pay/").stamped();
    for user in ["oncall", "pay"] {
        let (update, stamp) = watch.next().await.unwrap();
        assert!(stamp.user.as_deref() == Some(user) && stamp.time() >= Some(began), "{stamp:?}");
        assert_eq!(scan.next().await.unwrap().unwrap().1, stamp);
        assert_eq!(pay.get_stamped(&update.changes[0].key).await.unwrap().value.unwrap().1, stamp);
    }
    let lease = "lease grant --id a1 3s\nput pay/leased 3 --lease a1\n";
    fs::write(team.0.join("script"), lease).unwrap();
    team.sh("kvctl shell < script").await.succeeds();
    watch.next().await.unwrap();
    let (_, Stamp { time_ms, user, trigger, .. }) = watch.next().await.unwrap();
    assert!(time_ms.is_some() && user.is_none() && trigger == Trigger::Expire);
    let table = team.sh("kvctl history pay/leased -o table").await.succeeds().out;
    assert!(table.contains("(expiry)") && table.contains(&Time(time_ms.unwrap()).to_string()), "{table}");
    let exec = r#"kvctl watch pay/a --rev 1 --exec 'echo $KV_CHANGED_BY; kill $PPID'"#;
    std::os::unix::fs::symlink("/bin/sh", team.0.join("sh")).unwrap();
    assert_eq!(team.sh(exec).await.out, "oncall\n");

    let exported = team.sh("kvctl get pay/ --prefix -o json > keys; kvctl import keys").await;
    exported.succeeds();
}

#[tokio::test]
async fn stamps_survive_in_the_data_and_in_each_kind_of_backup() {
    check_fixture("format-7").await;
}

#[tokio::test]
async fn a_data_directory_with_compressed_snapshots_opens() {
    check_fixture("compressed").await;
}

/// Each fixture has snapshot format 7. Its key was written by a user who has been deleted since.
async fn check_fixture(name: &str) {
    let mut site = Site { nodes: Vec::new(), dir: tempfile::tempdir().unwrap(), has_fake_clock: false };
    let mut tar = site.command(Command::new("tar"), "--strip-components=1 -xzf");
    tar.arg(format!("{}/tests/fixtures/stamps/{name}.tar.gz", env!("CARGO_MANIFEST_DIR")));
    run(tar).await.succeeds();
    let converted = site.kvd("snapshot convert backup.kvd again.db --to etcd").await.succeeds();
    assert!(converted.out.contains("the time and the user of each change"), "{converted:?}");
    let expected = site.read("key.json");
    assert!(expected.contains(r#""user":"pay""#) && expected.contains(r#""time":"20"#), "{expected}");
    for (at, source) in ["data", "backup.kvd", "continuous", "etcd.db"].into_iter().enumerate() {
        let host = site.add_machine();
        if source == "data" {
            fs::rename(site.path(source), site.path(&host)).unwrap();
        } else {
            let node = format!("--config prod/kvd.toml --machines {host} --dir {host}");
            site.kvd(&format!("snapshot restore {source} {node}")).await.succeeds();
        }
        site.start_node(at, &format!("prod/kvd.toml --machines {host}"));
        let get = format!("-e {} get pay/limit -o json", site.nodes[at].client);
        assert_eq!(site.as_root(&get).await.succeeds().out, expected, "{source}");
        site.nodes[at].kill();
    }
}
