//! Tests the key browser in a real browser.

mod kubernetes;
mod proxy;

use std::path::Path;
use std::process::Command;

use kv_client::Client;
use kv_client::command::{KeyRange, Keys, MAX_VALUE_BYTES};
use tokio::task::JoinSet;

use crate::browser::Browser;
use crate::cluster::{Cluster, eventually, kvctl};
use crate::users;

/// The election timeout is long, so that the load of starting the browser does not cause an election.
async fn start(nodes: usize) -> Option<(Cluster, Client, Browser)> {
    let cluster = Cluster::start_with(nodes, &["--election-timeout", "2s", "--bcrypt-cost", "4"]);
    cluster.leader().await;
    let browser = Browser::open(&cluster, 0).await?;
    let client = cluster.client();
    Some((cluster, client, browser))
}

fn url(cluster: &Cluster, view: &str) -> String {
    format!("http://{}/ui/keys#{view}", cluster.nodes[0].client)
}

async fn text(page: &mut Browser) -> String {
    page.evaluate("document.body.innerText").await.as_str().expect("it is text").to_owned()
}

/// Waits for the first undo command on the page.
async fn undo_command(page: &mut Browser) -> String {
    let find = "document.querySelector('.command code')?.textContent";
    eventually("an undo command", async || page.evaluate(find).await.as_str().map(str::to_owned)).await
}

/// Runs an undo command in a shell whose default endpoint is wrong. Returns whether it has succeeded.
fn run_in_shell(cluster: &Cluster, command: &str) -> bool {
    let command = command.replacen(" undo ", " --timeout 20s undo --yes ", 1);
    let binary = kvctl();
    let dir = Path::new(binary.get_program()).parent().expect("the path is absolute");
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("PATH={}:$PATH; {command}", dir.display())]);
    shell.env("KV_ENDPOINTS", &cluster.nodes[0].peer).env("HOME", cluster.scratch());
    shell.current_dir(cluster.scratch()).status().expect("bash starts").success()
}

async fn wait_for_recovery(page: &mut Browser) {
    let is_hidden = "document.querySelector('#banner').hidden";
    eventually("no banner", async || (page.evaluate(is_hidden).await == true).then_some(())).await;
}

async fn send_heartbeats(client: &Client, count: usize) {
    let mut puts = JoinSet::new();
    for _ in 0..count {
        let client = client.clone();
        puts.spawn(async move { client.put("heartbeat", "alive").await.expect("the node serves") });
    }
    puts.join_all().await;
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_delete_is_found_among_many_puts_and_its_undo_changes_no_other_cluster() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    let other = Cluster::start(1);
    other.leader().await;
    for client in [&client, &other.client()] {
        client.put("lost", "value").await.unwrap();
        client.delete("lost").await.unwrap();
    }
    page.visit(&url(&cluster, ""), None).await;
    page.click("Undo…").await;
    let undo = undo_command(&mut page).await;
    for _ in 0..10 {
        send_heartbeats(&client, 300).await;
    }
    page.wait_for_text(&["Revision 3003", &undo]).await;

    page.evaluate("document.querySelector('.options input').click()").await;
    assert_eq!(page.evaluate("location.hash").await, "#prefix=&only=deletes");
    let rows = "[...document.querySelectorAll('.changes .revision')].map((it) => it.textContent).join()";
    eventually("only the delete", async || (page.evaluate(rows).await == "3").then_some(())).await;

    assert!(!run_in_shell(&other, &undo.replace(&cluster.nodes[0].client, &other.nodes[0].client)));
    assert_eq!(other.client().count("lost").await.unwrap().value, 0);
    assert!(run_in_shell(&cluster, &undo));
    assert_eq!(client.count("lost").await.unwrap().value, 1);
    page.visit(&url(&cluster, "key=lost&only=deletes"), None).await;
    page.wait_for_text(&["Versions", "deleted"]).await;
    assert_eq!(page.evaluate(rows).await, "3");
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_user_walks_the_tree_compares_versions_and_sees_a_delete_as_it_happens() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    for number in 0..120 {
        client.put(format!("app/sessions/{number:03}"), "active").await.unwrap();
    }
    for (key, value) in [
        ("app/config", r#"{"id":12345678901234567890,"replicas":3,"zones":["a","b"]}"#),
        ("app/flags/checkout", "on"),
        ("app/flags/search", "off"),
        ("app/leader", "worker-2"),
        ("app/workers/1", "10.0.4.17:8080"),
        ("app/workers/2", "10.0.4.18:8080"),
        ("app/config", r#"{"id":12345678901234567890,"replicas":5,"zones":["a","b"]}"#),
    ] {
        client.put(key, value).await.unwrap();
    }
    page.visit(&format!("http://{}/", cluster.nodes[0].client), None).await;
    page.click("Keys").await;
    page.click("app/").await;
    page.click("sessions/").await;
    page.click("Next page").await;
    page.wait_for_text(&["120 keys", "First page"]).await;
    assert_eq!(page.evaluate("document.querySelectorAll('.entries li').length").await, 20);

    page.click("app/").await;
    page.wait_for_text(&["126 keys", "worker-2"]).await;
    client
        .delete_range(Keys::Range(KeyRange { start: b"app/sessions/", end: b"app/sessions0" }))
        .await
        .unwrap();
    page.wait_for_text(&["app/sessions/*", "app/sessions/ --prefix --rev 128 --as-of 129"]).await;
    eventually("the list without the keys", async || {
        (!text(&mut page).await.contains("126 keys")).then_some(())
    })
    .await;
    page.assert_fits_viewport("keys").await;

    page.click("config").await;
    page.wait_for_text(&["\"id\": 12345678901234567890,", "revision 128"]).await;
    page.click("Diff").await;
    page.wait_for_text(&["-   \"replicas\": 3,", "+   \"replicas\": 5,"]).await;
    page.assert_fits_viewport("diff").await;

    let search = "{ const input = document.querySelector('#search input'); input.value = 'app/f'; input.form.requestSubmit() }";
    page.evaluate(search).await;
    page.wait_for_text(&["2 keys", "flags/"]).await;
    assert_eq!(page.evaluate("location.hash").await, "#prefix=app/f");
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn markup_and_binary_bytes_stay_text_in_the_page_and_in_the_command() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    let prefix = b"-<img src=x onerror=alert(1)>'$(touch hacked)\xff\n&key=/";
    let key = |name: &str| [prefix, name.as_bytes()].concat();
    client.put(key("a"), "<script>document.title='hacked'</script>\u{202e}").await.unwrap();
    client.put(key("b"), b"\xff\x00<b>").await.unwrap();
    page.visit(&url(&cluster, ""), None).await;
    page.click(r"-<img src=x onerror=alert(1)>'$(touch hacked)\xff\x0a&key=/").await;
    page.wait_for_text(&[r"</script>\xe2\x80\xae", r"\xff\x00<b>"]).await;
    page.assert_fits_viewport("markup").await;
    page.click("b").await;
    page.wait_for_text(&["ff 00 3c 62 3e"]).await;
    assert_eq!(page.evaluate("document.querySelectorAll('main img, main script, pre b').length").await, 0);

    client.delete_range(Keys::Range(KeyRange { start: b"-", end: b"." })).await.unwrap();
    page.click("All keys").await;
    let command = undo_command(&mut page).await;
    assert!(run_in_shell(&cluster, &command) && !cluster.scratch().join("hacked").exists());
    assert_eq!(client.count(prefix).await.unwrap().value, 2);
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_long_value_and_a_compacted_history_are_shown() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    let mut value = "a line of text\n".repeat(MAX_VALUE_BYTES / 15 - 1);
    client.put("long", "first").await.unwrap();
    client.put("long", &value).await.unwrap();
    client.put("other", "").await.unwrap();
    value.push_str("the last line");
    client.put("long", &value).await.unwrap();
    client.compact(4).await.unwrap();
    page.visit(&url(&cluster, "key=long"), None).await;
    page.wait_for_text(&["1.5 MiB", "Show all", "The history before revision 4 has been compacted."]).await;
    page.assert_fits_viewport("long").await;
    page.click("Diff").await;
    page.wait_for_text(&["+ the last line", "unchanged lines"]).await;
    page.visit(&url(&cluster, "key=long&revision=2"), None).await;
    page.wait_for_text(&["Revision 2 has been compacted."]).await;
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_restricted_user_sees_only_readable_keys_can_undo_and_learns_of_lost_access() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    for key in ["app/a", "secret/a", "shared", "shared-secret"] {
        client.put(key, "value").await.unwrap();
    }
    let root = users::enable_auth(&cluster).await;
    page.visit(&url(&cluster, ""), Some(&format!("ann:{}", users::password("ann")))).await;
    page.wait_for_text(&["2 keys", "app/a", "shared"]).await;
    assert!(!text(&mut page).await.contains("secret"));
    page.visit(&url(&cluster, "key=secret/a"), None).await;
    page.wait_for_text(&["You do not have permission to read this key."]).await;

    let ann = users::client(&cluster, Some("ann"));
    ann.delete("app/a").await.unwrap();
    page.visit(&url(&cluster, "prefix=app/"), None).await;
    page.click("Undo…").await;
    page.wait_for_text(&["Add --user NAME after kvctl."]).await;
    let login = format!("kvctl {}", users::login_args(&cluster, "ann").join(" "));
    assert!(run_in_shell(&cluster, &undo_command(&mut page).await.replacen("kvctl", &login, 1)));
    assert_eq!(ann.count("app/").await.unwrap().value, 1);

    let root = root.each_ref().map(String::as_str);
    cluster.kvctl(&[["user", "revoke", "ann", "app"], root].concat()).await.succeeds();
    page.wait_for_text(&["You do not have permission to read keys with this prefix."]).await;
    page.assert_fits_viewport("lost-access").await;
    cluster.kvctl(&[["user", "grant", "ann", "app"], root].concat()).await.succeeds();
    wait_for_recovery(&mut page).await;
    cluster.kvctl(&[&["user", "del", "ann"][..], &root].concat()).await.succeeds();
    page.wait_for_text(&["The node no longer accepts your login."]).await;
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn without_a_quorum_the_page_says_that_its_data_can_be_outdated() {
    let Some((mut cluster, client, mut page)) = start(3).await else { return };
    client.put("key", "last value").await.unwrap();
    page.visit(&url(&cluster, ""), None).await;
    page.wait_for_text(&["last value"]).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    page.wait_for_text(&["cannot reach a quorum"]).await;
    page.click("key").await;
    page.wait_for_text(&["Current value", "last value", "cannot reach a quorum"]).await;
    page.assert_fits_viewport("no-quorum").await;
    cluster.kvctl(&["ls", "--timeout", "1s"]).await.fails(5, &[]);
    assert_eq!(cluster.kvctl(&["ls", "--consistency", "serializable"]).await.succeeds().out, "key\n");
    cluster.nodes[0].kill();
    page.wait_for_text(&["The node is not responding."]).await;
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn each_change_shows_its_time_and_its_user_as_text() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    client.put("app/limit", "100").await.unwrap();
    let root = users::enable_auth(&cluster).await;
    let writer = "<i>oncall";
    users::add_user(&cluster, writer, "app", &root);
    users::client(&cluster, Some(writer)).put("app/limit", "0").await.unwrap();
    users::client(&cluster, Some("root")).delete("app/limit").await.unwrap();

    let login = users::login_args(&cluster, writer);
    let arguments =
        [&login.each_ref().map(String::as_str)[..], &["history", "app/limit", "-o", "json"]].concat();
    let history = cluster.kvctl(&arguments).await.succeeds().out;
    let lines = history.lines().zip(["root", writer, "(anonymous)"]).map(|(line, user)| {
        let change: serde_json::Value = serde_json::from_str(line).unwrap();
        format!("{} by {user}", change["time"].as_str().unwrap())
    });
    let lines = Vec::from_iter(lines);
    let login = format!("{writer}:{}", users::password(writer));
    page.visit(&url(&cluster, "prefix=app/"), Some(&login)).await;
    page.wait_for_text(&[&lines[0], &lines[1], &lines[2]]).await;
    page.visit(&url(&cluster, "key=app/limit&revision=3"), Some(&login)).await;
    page.wait_for_text(&["Value at revision 3"]).await;
    let facts = page.evaluate("document.querySelector('.facts').innerText").await;
    assert!(facts.as_str().unwrap().contains(&lines[1]), "{facts}");
    page.assert_fits_viewport("stamps").await;
}
