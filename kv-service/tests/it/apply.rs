//! Tests `kvctl apply` and `kvctl export --dir` on a running node.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::{Cluster, kvctl};
use crate::operator::CommandOutput;

const APPLY: &str = "kv apply config --prefix pay/config/";
const EXPORT: &str = "kv export --dir config --prefix pay/config/";

/// Starts a node, and runs a script that prepares its keys and files.
async fn start(script: &str) -> Cluster {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    run(&cluster, script).await.succeeds();
    cluster
}

/// Runs a script in the test's directory. `kv` connects to the node, whereas `kvctl` needs the options that it prints.
async fn run(cluster: &Cluster, script: &str) -> CommandOutput {
    let binaries = Path::new(kvctl().get_program()).with_file_name("");
    let function = format!("kv() {{ kvctl -e {} --timeout 20s \"$@\"; }}", cluster.nodes[0].client);
    let mut command = Command::new("bash");
    command.args(["-ec", &format!("{function}\n{script}")]).env_clear().stdin(Stdio::null());
    command.env("PATH", format!("{}:/usr/bin:/bin", binaries.display()));
    command.env("XDG_STATE_HOME", cluster.scratch()).current_dir(cluster.scratch());
    let output = tokio::task::spawn_blocking(move || command.output().expect("bash starts"));
    CommandOutput::new(output.await.expect("the script ends"), Duration::ZERO)
}

/// Runs the command that `kvctl` has printed after `label` and a colon.
async fn run_suggested(cluster: &Cluster, output: &CommandOutput, label: &str) -> CommandOutput {
    let found = output.err.lines().find_map(|line| line.split_once(&format!("{label}: ")));
    run(cluster, found.unwrap_or_else(|| panic!("no command after {label:?}: {output:?}")).1).await
}

async fn pairs(cluster: &Cluster) -> String {
    run(cluster, "kv get pay/ --prefix").await.succeeds().out
}

async fn revision(cluster: &Cluster) -> u64 {
    cluster.client().count("").await.expect("the node serves").revision
}

#[tokio::test]
async fn a_reviewed_plan_is_one_revision_that_its_command_undoes() {
    let cluster = start(
        "kv put pay/config/limit 10; kv put pay/config/old x; kv put pay/config/same s
         kv put pay/config/leader a --ttl 1h; kv put pay/config-old/limit 1
         mkdir -p config/db config/.git; echo secret > config/.git/config
         printf 20 > config/limit; printf s > config/same; printf 'u\\r\\n' > config/db/url",
    )
    .await;
    let before = revision(&cluster).await;
    let dry_run = run(&cluster, &format!("{APPLY} --exit-code")).await;
    assert_eq!(dry_run.code, Some(10), "{dry_run:?}");
    assert!(
        dry_run.out.starts_with("add    pay/config/db/url\n    @@ -0,0 +1 @@\n    +u\\r\n"),
        "{dry_run:?}"
    );
    assert!(dry_run.err.contains("add 1, change 1, delete 1, unchanged 1, skip-leased 1"), "{dry_run:?}");
    assert_eq!(revision(&cluster).await, before);

    let applied = run_suggested(&cluster, &dry_run, "to apply this plan").await.succeeds();
    assert_eq!(revision(&cluster).await, before + 1);
    let client = cluster.client();
    assert_eq!(client.get("pay/config/db/url").await.unwrap().value.unwrap().bytes, "u\r\n");
    assert_eq!(client.get("pay/config/same").await.unwrap().value.unwrap().meta.version, 1);
    assert!(client.get("pay/config/old").await.unwrap().value.is_none());
    run(&cluster, &format!("{APPLY} --exit-code; kv put pay/config/same later")).await.succeeds();

    let undo = run_suggested(&cluster, &applied, "to undo it").await.succeeds();
    run_suggested(&cluster, &undo, "to apply this plan").await.succeeds();
    assert_eq!(
        pairs(&cluster).await,
        "pay/config-old/limit\t1\npay/config/leader\ta\npay/config/limit\t10\npay/config/old\tx\npay/config/same\tlater\n"
    );
}

#[tokio::test]
async fn a_plan_fails_if_a_key_or_file_has_changed_since_its_review() {
    let cluster = start("mkdir config; printf 1 > config/a; kv put pay/config/b 1").await;
    for (change, reason) in [
        ("kv put pay/config/c 1", "\"pay/config/c\" was written meanwhile"),
        ("kv del pay/config/b", "a key was deleted or a file has changed"),
        ("printf 2 > config/a", "a key was deleted or a file has changed"),
    ] {
        let dry_run = run(&cluster, &format!("{APPLY}; {change}")).await.succeeds();
        run_suggested(&cluster, &dry_run, "to apply this plan").await.fails(4, &[reason]);
    }
    assert_eq!(pairs(&cluster).await, "pay/config/c\t1\n");
}

#[tokio::test]
async fn bad_input_changes_nothing_and_fails_the_dry_run_too() {
    let cluster = start("kv put pay/config/a 1; kv put pay/config/leader a --ttl 1h; echo s > secret").await;
    let before = revision(&cluster).await;
    for (files, code, reason) in [
        ("rmdir ../config", 1, "cannot read config"),
        ("mkdir .git empty; touch .git/HEAD", 1, "config has no files"),
        ("touch .gitkeep", 1, "config has no files"),
        ("ln -s ../secret a", 1, "config/a leads out of the directory"),
        ("mkfifo a", 1, "config/a is a pipe"),
        ("touch leader", 4, "\"pay/config/leader\" has a file, but belongs to a lease"),
        ("truncate -s 2M a", 1, "\"pay/config/a\" has 2097152 bytes"),
        ("truncate -s 1M a b c d", 1, "do not fit into one transaction"),
    ] {
        run(&cluster, &format!("rm -rf config; mkdir config; cd config; {files}")).await.succeeds();
        for option in ["--exit-code", "--yes"] {
            run(&cluster, &format!("{APPLY} {option}")).await.fails(code, &[reason]);
        }
    }
    for prefix in ["''", "/", "pay/config"] {
        run(&cluster, &format!("kv apply config --yes --prefix {prefix}")).await.fails(2, &["--prefix"]);
    }
    assert_eq!(revision(&cluster).await, before);
}

#[tokio::test]
async fn a_team_changes_a_thousand_files_in_one_revision() {
    let cluster = start(
        "mkdir config; echo secret > password
         for user in root pay; do kv user add $user < password; kv role add $user; kv user grant $user $user; done
         kv role allow pay read-write pay/config/ --prefix; kv put pay/config/leader a --ttl 1h; kv auth enable",
    )
    .await;
    let mut revisions = Vec::new();
    for (value, action) in [(1, "add"), (2, "change")] {
        let files = format!("for name in {{000..999}}; do echo {value} > config/$name; done");
        let script = format!("{files}; {APPLY} --user pay --password-file password --yes -o json");
        let report: Value = serde_json::from_str(&run(&cluster, &script).await.succeeds().out).unwrap();
        assert_eq!(report["changes"].as_array().unwrap().len(), 1000);
        assert_eq!(report["changes"][999], json!({ "action": action, "key": "pay/config/999" }));
        revisions.push(report["revision"].as_u64().unwrap());
    }
    assert_eq!(revisions[1], revisions[0] + 1);
}

#[tokio::test]
async fn an_export_shows_no_difference_and_loses_no_file_without_force() {
    let cluster = start(
        "kv put pay/config/db/url u; kv put $'pay/config/caf\\351' $'\\377'; kv put pay/config/limit 10
         kv put pay/config/leader a --ttl 1h
         mkdir -p config/.git config/limit; touch config/.git/HEAD config/db config/limit/old",
    )
    .await;
    run(&cluster, EXPORT).await.fails(4, &["2 files in config, including db, limit/old", "--force"]);
    let script = format!("{EXPORT} --force; {APPLY} --exit-code; cd config; cat db/url limit .git/HEAD");
    assert_eq!(run(&cluster, &script).await.succeeds().out, "u10");
    assert_eq!(run(&cluster, "stat -c %a config/db config/db/url").await.succeeds().out, "700\n600\n");
}

#[tokio::test]
async fn an_export_writes_nothing_outside_its_directory() {
    let cluster = start("kv put pay/config/db/url u; mkdir outside").await;
    for name in ["../outside/a", ".git/config", "db/", "db/url/a"] {
        let key = format!("pay/config/{name}");
        run(&cluster, &format!("kv put {key} 1; {EXPORT}")).await.fails(1, &[&format!("\"{key}\"")]);
        run(&cluster, &format!("kv del {key}; test ! -e config")).await.succeeds();
    }
    let script = format!("mkdir config; ln -s ../outside config/db; {EXPORT} --force");
    run(&cluster, &script).await.fails(1, &["config/db leads out of the directory"]);
    assert_eq!(run(&cluster, "ls -A outside").await.succeeds().out, "");
}
