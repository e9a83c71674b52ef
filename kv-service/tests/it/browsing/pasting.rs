//! Pastes the commands that `kvctl` prints into a shell.

use std::path::Path;
use std::process::Command;
use std::time::Instant;
use std::{env, fs};

use super::output;
use crate::cluster::{Cluster, eventually, kvctl};
use crate::operator::CommandOutput;
use crate::pki::host;

/// Runs a script in the test's directory. A command that lacks the connection options reaches no cluster.
pub(crate) fn bash(cluster: &Cluster, script: &str) -> CommandOutput {
    let kvctl = kvctl();
    let directory = Path::new(kvctl.get_program()).parent().expect("kvctl is in a directory");
    let mut bash = Command::new("bash");
    bash.args(["-ec", script]).current_dir(cluster.scratch());
    bash.env("PATH", format!("{}:{}", directory.display(), env::var("PATH").unwrap_or_default()));
    bash.env("KV_ENDPOINTS", "unix://missing").env("ETCDCTL_ENDPOINTS", "unix://missing");
    let began = Instant::now();
    CommandOutput::new(bash.output().expect("bash starts"), began.elapsed())
}

/// Returns the rest of the first line with this label.
#[track_caller]
pub(crate) fn text_after(text: &str, label: &str) -> String {
    let found = text.lines().find_map(|line| line.split_once(label));
    found.unwrap_or_else(|| panic!("{label:?} is missing: {text}")).1.to_owned()
}

/// Returns the undo command that `kvctl history` suggests, with `--yes` added.
fn confirmed_undo(history: &CommandOutput) -> String {
    text_after(&text_after(&history.err, "to undo"), ": ").replacen("undo ", "undo --yes ", 1)
}

#[tokio::test]
async fn a_printed_undo_has_the_connection_options_and_no_password() {
    let mut cluster = Cluster::plan(1, &["--bcrypt-cost", "4"]);
    let certificates = format!("kvctl cert node n --host {}; kvctl cert client c", host(&cluster));
    bash(&cluster, &format!("{certificates}; echo s3cret > \"root's file\"")).succeeds();
    for (flag, name) in [("--tls-ca", "ca.pem"), ("--tls-cert", "n.pem"), ("--tls-key", "n-key.pem")] {
        let file = cluster.scratch().join("certs").join(name);
        cluster.nodes[0].add_flags(&[flag, file.to_str().unwrap()]);
    }
    cluster.nodes[0].start();
    let address = &cluster.nodes[0].client;
    let identity = "--tls-cert certs/c.pem --tls-key certs/c-key.pem --timeout 20s";
    let anonymous = format!("KV_ENDPOINTS={address} KV_TLS_CA=certs/ca.pem kvctl {identity}");
    let run = |script: &str| bash(&cluster, script).succeeds();
    run(&format!(
        "{anonymous} put a 1; {anonymous} user add root --role root <<< s3cret; {anonymous} auth enable"
    ));

    let root = format!("KV_USER=root {anonymous} --endpoints-only --password-file \"root's file\"");
    let etcdctl = format!("ETCDCTL_ENDPOINTS=https://{address} kvctl --etcdctl {identity}");
    for (exported, program) in [
        ("KV_USER=other", root),
        ("ETCDCTL_USER=root:s3cret", format!("ETCDCTL_INSECURE_SKIP_TLS_VERIFY=1 {etcdctl}")),
        ("ETCDCTL_USER=root:s3cret", format!("ETCDCTL_CACERT=certs/ca.pem {etcdctl} --user root:s3cret")),
    ] {
        let result = run(&format!("export {exported}; {program} del a; {program} history a -o table"));
        assert!(result.err.contains("--user root ") && !result.err.contains("s3cret"), "{result:?}");
        run(&format!("export {exported}; {}; {program} get a", confirmed_undo(&result)));
    }
    for login in ["--user root --password-file root*file", "--user root:s3cret"] {
        let options = format!("--etcdctl -e {address} --cacert certs/ca.pem {identity} {login}");
        let alias = format!("kvctl() {{ command kvctl {options} \"$@\"; }}");
        let result = run(&format!("{alias}; kvctl del a; kvctl history a -o table"));
        let done = run(&format!("{alias}; {}; kvctl get a", confirmed_undo(&result)));
        assert!(done.err.contains(&format!("--endpoints {address} ")), "{done:?}");
        assert!(!done.err.contains("s3cret"), "{done:?}");
    }
    // On a busy machine, the command can time out before the node has responded.
    let has_advice = |output: &CommandOutput| output.err.contains("the node uses TLS");
    let plaintext =
        async || Some(bash(&cluster, &format!("kvctl -e {address} --timeout 1s ls"))).filter(has_advice);
    eventually("the advice", plaintext).await.fails(5, &[]);
}

#[tokio::test]
async fn suggested_commands_find_and_undo_a_delete_behind_later_puts() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let client = cluster.client();
    let program = format!("kvctl -e {} --timeout 20s", cluster.nodes[0].client);
    let in_bash = |line: &str| bash(&cluster, line).succeeds();
    let at_prompt = |line: &str| {
        assert!(!line.contains("kvctl"), "{line}");
        fs::write(cluster.scratch().join("script"), line).unwrap();
        in_bash(&format!("{program} shell < script"))
    };
    for (key, word) in [(&b"it's $a *"[..], r"it\'s\ \$a\ \*"), (b"-\n\xff", r"$'-\012\377'")] {
        client.put(key, "value").await.unwrap();
        for (run, program) in [(&in_bash as &dyn Fn(&str) -> CommandOutput, &*program), (&at_prompt, "")] {
            client.delete(key).await.unwrap();
            client.put([key, b"/heartbeat"].concat(), "").await.unwrap();
            let busy = run(&format!("{program} history --prefix --limit 1 -o table -- {word}"));
            assert!(!busy.err.contains("undo"), "{busy:?}");
            let found = run(&text_after(&busy.err, "to find a delete: "));
            assert!(!found.out.contains("put"), "{found:?}");
            run(&confirmed_undo(&found));
            assert!(client.get(key).await.unwrap().value.is_some());
        }
    }
    for list in ["ls", "history '' --prefix --only-deletes"] {
        let mut line = format!("{program} {list} --limit 1 -o table");
        let mut previous = String::new();
        for _ in 0..3 {
            let page = in_bash(&line);
            assert_ne!(page.out, previous);
            line = format!("{line} {}", text_after(&page.err, " add "));
            previous = page.out;
        }
    }
    output(&cluster, "put new 1").await;
    let line: serde_json::Value =
        serde_json::from_str(&output(&cluster, "history new -o json").await).unwrap();
    in_bash(&format!("{} --yes", line["undo"].as_str().unwrap()));
    assert!(client.get("new").await.unwrap().value.is_none());
}

#[tokio::test]
async fn history_suggests_undoing_a_whole_deleted_namespace() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    for line in [
        "put /registry/namespaces/shop active",
        "put /registry/pods/shop/web pod",
        "put /registry/namespaces/shop terminating",
        "del /registry/pods/shop/web",
        "del /registry/namespaces/shop",
    ] {
        output(&cluster, line).await;
    }
    let result = cluster.kvctl(&["history", "/registry/", "--prefix", "-o", "table"]).await.succeeds();
    assert!(result.err.ends_with(" undo --namespace shop\n"), "{result:?}");
    bash(&cluster, &confirmed_undo(&result)).succeeds();
    assert_eq!(output(&cluster, "get /registry/namespaces/shop").await, "active");
    assert_eq!(output(&cluster, "get /registry/pods/shop/web").await, "pod");
}

#[tokio::test]
async fn the_advice_for_imports_and_authentication_reaches_the_same_cluster() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    output(&cluster, "put a 1").await;
    let refused = cluster.kvctl(&["import", "--from-etcd", &cluster.nodes[0].client]).await;
    bash(&cluster, &text_after(&refused.err, "first with ")).succeeds();
    assert_eq!(output(&cluster, "ls").await, "");

    let enable = text_after(&cluster.kvctl(&["user", "list"]).await.err, ", run ");
    let add = text_after(&bash(&cluster, &enable).err, "hint: ");
    bash(&cluster, &format!("{add} --role missing <<< s3cret")).fails(4, &["missing", "no role"]);
    bash(&cluster, &format!("{add} <<< s3cret")).succeeds();
    output(&cluster, "user revoke root root").await;
    let grant = text_after(&bash(&cluster, &enable).err, "hint: ");
    bash(&cluster, &format!("{grant}; {enable}")).succeeds();
    cluster.kvctl(&["ls"]).await.fails(7, &[]);
}
