//! Tests that `kvctl` escapes control characters in user data on a terminal, and leaves them unchanged on a pipe.

use std::process::{Command, Stdio};

use crate::cluster::{Cluster, free_addresses, kvctl};
use crate::testkit::programs::require;

const TEXT: &str = "mark\x1b[31m\u{9b}\x7f\u{202e}";

/// Returns what a shell command shows on a terminal. `$KVCTL` is the `kvctl` binary, and `$TEXT` is [`TEXT`].
pub(crate) fn on_terminal(cluster: &Cluster, command: &str) -> String {
    let mut script = Command::new(require("script"));
    script.args(["--quiet", "--command", command, "/dev/null"]);
    script.env("SHELL", "/bin/sh").env("TERM", "dumb").env("TEXT", TEXT);
    script.env("KVCTL", kvctl().get_program()).env("KV_ENDPOINTS", &cluster.nodes[0].client);
    let mut script =
        script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("util-linux is installed");
    let _stdin_guard = script.stdin.take();
    String::from_utf8(script.wait_with_output().expect("it ends").stdout).expect("kvctl prints UTF-8")
}

#[tokio::test]
#[ignore = "needs script"]
async fn no_format_passes_control_characters_to_a_terminal() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    let unused_addresses = free_addresses(2);
    let add_member = format!(
        "member add {TEXT} --learner --id 00000000000000ab --peer {} --client {}",
        unused_addresses[0], unused_addresses[1]
    );
    for line in [
        "lease grant 10m --id 1".to_owned(),
        format!("put {TEXT} {TEXT} --lease 1"),
        format!("role add {TEXT}"),
        format!("role allow {TEXT} read {TEXT}"),
        add_member,
    ] {
        cluster.kvctl(&line.split(' ').collect::<Vec<_>>()).await.succeeds();
    }
    on_terminal(&cluster, r#"echo password | "$KVCTL" user add "$TEXT""#);
    for format in ["", "-o table", "-o raw", "-o json"] {
        for line in [
            r#"get "$TEXT""#,
            "get --prefix mark",
            "ls",
            "history --prefix mark",
            r#"get "$TEXT-missing""#,
            "txn --then 'get --prefix mark'",
            "watch --prefix mark --rev 1",
            "export",
            "lease keys 1",
            "user list",
            "role list",
            "member list",
            "member remove missing",
            "status",
        ] {
            let limit = if line.starts_with("watch") { "timeout --foreground 3" } else { "" };
            let output = on_terminal(&cluster, &format!(r#"{limit} "$KVCTL" {format} {line}"#));
            let is_safe = !output.contains(['\x1b', '\u{9b}', '\x7f', '\u{202e}']);
            assert!(is_safe && output.contains("mark"), "{format} {line}: {output:?}");
        }
    }
    assert_eq!(cluster.kvctl(&["get", TEXT]).await.succeeds().out, TEXT);
    assert_eq!(cluster.kvctl(&["get", "--prefix", "mark"]).await.succeeds().out, format!("{TEXT}\t{TEXT}\n"));
    assert!(cluster.kvctl(&["export"]).await.succeeds().out.contains("\u{9b}\x7f\u{202e}"));
}

#[tokio::test]
#[ignore = "needs script"]
async fn a_terminal_shows_ordinary_text_unchanged() {
    let cluster = Cluster::start(1);
    cluster.leader().await;
    cluster.client().put("key", "naïve \"日本\" \\\n\tb").await.unwrap();
    assert_eq!(on_terminal(&cluster, r#""$KVCTL" get key"#), "naïve \"日本\" \\\r\n\tb\r\n");
}
