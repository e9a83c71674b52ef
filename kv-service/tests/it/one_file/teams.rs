//! Limits, the security log and the history, as `kvctl` shows them.

use kv_client::command::{AccessChange, Operation, Secret, Transaction};
use serde_json::Value;

use super::*;

pub(super) async fn start_with_pay() -> Site {
    let site = Site::start(1).await;
    site.as_root("user add pay --prefix pay/ --save pay.context").await.succeeds();
    site
}

impl Site {
    pub(super) async fn as_pay(&self, arguments: &str) -> CommandOutput {
        self.kvctl(&format!("--context pay.context {arguments}")).await
    }
}

fn json_lines(output: CommandOutput) -> Vec<Value> {
    output.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn a_full_role_cannot_add_data_even_after_a_restore() {
    let mut site = start_with_pay().await;
    site.as_root("role limit pay --write-rate 1MiB").await.succeeds();
    site.as_root("role limit pay --bytes 300").await.succeeds();
    site.as_pay("role limit pay --bytes 0").await.fails(7, &[]);
    for command in ["lease grant --id a1 1h", "put pay/a 1", "put pay/b 2"] {
        site.as_pay(command).await.succeeds();
    }
    site.as_root("snapshot save backup.kvd").await.succeeds();
    let converted = site.kvd("snapshot convert backup.kvd etcd.db --to etcd").await.succeeds();
    assert!(converted.out.contains("the limits of the roles pay"), "{converted:?}");
    site.nodes[0].wipe();
    let host = site.nodes[0].name.clone();
    site.kvd(&format!("snapshot restore etcd.db --config prod/kvd.toml --dir {host}")).await.succeeds();
    site.start_node(0, "prod/kvd.toml");

    for command in ["put pay/c 3", "lease grant 1h"] {
        site.as_pay(command).await.fails(5, &["the role \"pay\" stores 312 bytes, and its limit is 300"]);
    }
    let role = json_lines(site.as_pay("role list -o json").await.succeeds()).remove(0);
    assert_eq!([&role["bytes"], &role["leases"], &role["limits"]["write_rate"]], [312, 1, 1 << 20]);
    let report = json_lines(site.as_root("doctor --seconds 0 -o json").await).remove(0);
    assert!(
        report["healthy"] == false && report["problems"].to_string().contains("uses 312 B of its 300 B"),
        "{report}"
    );
    assert!(site.as_root("top").await.succeeds().out.contains("312 B"));
    assert!(site.curl(0, "/metrics").await.contains("kv_role_bytes{role=\"pay\"} 312"));
    assert_eq!(json_lines(site.as_root("health -o json").await.succeeds())[0]["healthy"], true);
    site.as_root("put pay/root 1").await.succeeds();
    for command in ["get pay/a", "lease renew a1", "lease revoke a1", "del pay/root", "put pay/c 3"] {
        site.as_pay(command).await.succeeds();
    }
    site.as_root("role limit pay --bytes 0").await.succeeds();
    site.as_pay("put pay/d 4").await.succeeds();
}

#[tokio::test]
async fn an_append_counts_the_value_that_it_copies() {
    let site = start_with_pay().await;
    let pay = site.client("pay.context");
    pay.put("pay/large", vec![0; 1 << 20]).await.unwrap();
    site.as_root("role limit pay --write-rate 1KiB").await.succeeds();
    pay.append("pay/large", "x").await.unwrap();
    let refused = pay.append("pay/large", "x").await.unwrap_err();
    assert!(
        refused.is_retryable() && refused.to_string().contains("its limit is 1024 per second"),
        "{refused}"
    );
    pay.delete("pay/large").await.unwrap();
}

#[tokio::test]
async fn the_log_says_who_changed_access_and_who_was_denied() {
    let mut site = start_with_pay().await;
    site.as_pay("put other\nERROR secret-value")
        .await
        .fails(7, &["user \"pay\" on \"other\\nERROR\"", "may read, write \"pay/\""]);
    let (pay, root) = (site.client("pay.context"), site.client("prod/root.context"));
    let mixed = Transaction::of(Operation::put(b"pay/a", b""));
    pay.transaction(mixed.then(Operation::put(b"theirs", b""))).await.unwrap_err();
    for command in ["user grant pay root", "snapshot save all.kvd", "history browsed"] {
        site.as_pay(command).await.fails(7, &[]);
    }
    for _ in 0..200 {
        pay.get("flood").await.unwrap_err();
    }
    let name = "x\" user=\"root\nERROR".to_owned();
    root.change_access(AccessChange::AddRole { name }).await.unwrap();
    site.nodes[0].wait_for_log(r#"access changed: role add "x\" user=\"root\nERROR" user="root""#).await;
    let log = site.nodes[0].log();
    for line in [
        "access changed: auth enable user=(cluster)",
        r#"access changed: role allow "pay" read-write "pay/".."pay0" user="root""#,
        r#"permission denied kind="write" user="pay" client=127."#,
        r#"range="other\nERROR""#,
        r#"range="theirs""#,
        r#"range="browsed""#,
        r#"permission denied kind="snapshot" user="pay""#,
        r#"permission denied kind="administration" user="pay""#,
    ] {
        assert!(log.contains(line), "{line}");
    }
    assert!(!log.contains("secret-value") && !log.contains("\nERROR") && log.matches("flood").count() < 100);
    site.nodes[0].kill();
    site.start_node(0, "prod/kvd.toml");
    site.as_pay("put pay/a 1").await.succeeds();
    assert_eq!(site.nodes[0].log().matches("access changed").count(), log.matches("access changed").count());
}

#[tokio::test]
async fn a_user_changes_only_its_own_password_and_only_with_the_current_one() {
    let site = start_with_pay().await;
    let (pay, new) = (site.client("pay.context"), || Secret("new".to_owned()));
    let wrong = pay.change_password(Secret("guess".to_owned()), new()).await.unwrap_err();
    assert!(wrong.to_string().contains("password is wrong"), "{wrong}");
    let without_proof = AccessChange::SetPassword { name: "pay".to_owned(), password: new() };
    assert!(
        pay.change_access(without_proof).await.unwrap_err().to_string().contains("none of the user's roles")
    );
    site.as_pay("user passwd root --save stolen.context").await.fails(1, &["you may not change"]);
    site.as_pay("user passwd pay --save new.context").await.succeeds();
    site.kvctl("--context new.context put pay/a 1").await.succeeds();
    site.as_pay("get pay/a").await.fails(7, &[]);
}

#[tokio::test]
#[ignore = "waits for uploads and for a lease"]
async fn the_history_names_users_and_expiries_and_leads_to_the_undo() {
    let site = start_with_pay().await;
    eventually("a full backup", async || {
        (site.kvd("snapshot list backup").await.code == Some(0)).then_some(())
    })
    .await;
    for command in ["put pay/a 1", "put pay/b 2", "put pay/short 3 --ttl 500ms"] {
        site.as_pay(command).await.succeeds();
    }
    eventually("the expiry", async || (site.as_pay("get pay/short").await.code == Some(3)).then_some(()))
        .await;
    site.as_root("put other 1").await.succeeds();
    site.as_root("del pay/ --prefix").await.succeeds();
    site.as_root("user del pay").await.succeeds();
    let lines = json_lines(
        site.as_root("history pay/ --prefix --since=2020-01-01T00:00:00Z -o json").await.succeeds(),
    );
    let from_backup =
        site.as_root("history pay/ --prefix --since=2020-01-01T00:00:00Z --from backup -o json").await;
    let from_backup = json_lines(from_backup.succeeds());
    let summary = |line: &Value| {
        format!("{} {} {} {}", line["user"], line["event"], line["key"], line["count"]).replace('"', "")
    };
    let expected = [
        "root delete pay/ 2",
        "null expire pay/short 1",
        "pay put pay/short 1",
        "pay put pay/b 1",
        "pay put pay/a 1",
    ];
    assert_eq!(Vec::from_iter(lines.iter().map(summary)), expected);
    assert_eq!(Vec::from_iter(from_backup.iter().map(summary)), expected);
    assert!(lines.iter().zip(&from_backup).all(|(history, backup)| history["time"] == backup["time"]));
    assert!(lines.iter().all(|line| line["time"].is_string()) && lines[1]["undo"].is_null());
    for format in ["table", "raw"] {
        let text = site
            .as_root(&format!("history pay/b --since=2020-01-01T00:00:00Z --from backup -o {format}"))
            .await
            .succeeds()
            .out;
        assert!(text.contains("undo pay/b --to-revision"), "{text}");
    }
    let undo = from_backup[0]["undo"].as_str().unwrap().strip_prefix("kvctl ").unwrap();
    site.kvctl(&format!("{undo} --yes --plan-dir plans")).await.succeeds();
    assert_eq!(site.as_root("get pay/b").await.succeeds().out, "2");

    let cluster = crate::cluster::Cluster::start(1);
    let without_backup = format!("-e {} history key --since=2020-01-01T00:00:00Z", cluster.nodes[0].client);
    for command in ["put key 1", "put key 2", "compact 3"] {
        cluster.kvctl(&Vec::from_iter(command.split(' '))).await.succeeds();
    }
    site.kvctl(&without_backup).await.fails(3, &["only reaches back to revision 3", "no --backup-to"]);
    let foreign = without_backup.replace("history key", "history pay/b --from backup -o json");
    let lines = json_lines(site.kvctl(&foreign).await.succeeds());
    assert!(!lines.is_empty() && lines.iter().all(|line| line["undo"].is_null()), "{lines:?}");
}
