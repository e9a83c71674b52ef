//! Tests the key browser in a real browser.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;

use kv_client::Client;
use kv_client::command::{KeyRange, Keys, MAX_VALUE_BYTES};

use crate::browser::Browser;
use crate::cluster::{Cluster, eventually, kvctl};
use crate::users;

/// The election timeout is long, so that the load of starting the browser does not cause an election.
async fn start(nodes: usize) -> Option<(Cluster, Client, Browser)> {
    let cluster = Cluster::start_with(nodes, &["--election-timeout", "2s"]);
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

#[tokio::test]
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
    page.shows(&["120 keys", "First page"]).await;
    assert_eq!(page.evaluate("document.querySelectorAll('.entries li').length").await, 20);

    page.click("app/").await;
    page.shows(&["126 keys", "worker-2"]).await;
    client
        .delete_range(Keys::Range(KeyRange { start: b"app/sessions/", end: b"app/sessions0" }))
        .await
        .unwrap();
    page.shows(&["app/sessions/*", "kvctl undo app/sessions/ --prefix --rev 128 --as-of 129"]).await;
    eventually("the list without the keys", async || {
        (!text(&mut page).await.contains("126 keys")).then_some(())
    })
    .await;
    page.fits("keys").await;

    page.click("config").await;
    page.shows(&["\"id\": 12345678901234567890,", "revision 128"]).await;
    page.click("Diff").await;
    page.shows(&["-   \"replicas\": 3,", "+   \"replicas\": 5,"]).await;
    page.fits("diff").await;

    let search = "{ const input = document.querySelector('#search input'); input.value = 'app/f'; input.form.requestSubmit() }";
    page.evaluate(search).await;
    page.shows(&["2 keys", "flags/"]).await;
    assert_eq!(page.evaluate("location.hash").await, "#prefix=app/f");
}

#[tokio::test]
async fn markup_and_binary_bytes_stay_text_in_the_page_and_in_the_command() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    let prefix = b"-<img src=x onerror=alert(1)>'$(touch hacked)\xff\n&key=/";
    let key = |name: &str| [prefix, name.as_bytes()].concat();
    client.put(key("a"), "<script>document.title='hacked'</script>\u{202e}").await.unwrap();
    client.put(key("b"), b"\xff\x00<b>").await.unwrap();
    page.visit(&url(&cluster, ""), None).await;
    page.click(r"-<img src=x onerror=alert(1)>'$(touch hacked)\xff\x0a&key=/").await;
    page.shows(&[r"</script>\xe2\x80\xae", r"\xff\x00<b>"]).await;
    page.fits("markup").await;
    page.click("b").await;
    page.shows(&["ff 00 3c 62 3e"]).await;
    assert_eq!(page.evaluate("document.querySelectorAll('main img, main script, pre b').length").await, 0);

    client.delete_range(Keys::Range(KeyRange { start: b"-", end: b"." })).await.unwrap();
    page.click("All keys").await;
    page.shows(&["kvctl undo --prefix"]).await;
    let command = page.evaluate("document.querySelector('.command code').textContent").await;
    let command = command.as_str().unwrap().replacen("undo", "undo --yes", 1);
    let program = kvctl();
    let dir = Path::new(program.get_program()).parent().unwrap().as_os_str().as_bytes();
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("PATH={}:$PATH; {command}", String::from_utf8_lossy(dir))]);
    shell.env("KV_ENDPOINTS", &cluster.nodes[0].client).current_dir(cluster.scratch());
    assert!(shell.status().unwrap().success() && !cluster.scratch().join("hacked").exists());
    assert_eq!(client.count(prefix).await.unwrap().value, 2);
}

#[tokio::test]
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
    page.shows(&["1.5 MiB", "Show all", "The history before revision 4 has been compacted."]).await;
    page.fits("long").await;
    page.click("Diff").await;
    page.shows(&["+ the last line", "unchanged lines"]).await;
    page.visit(&url(&cluster, "key=long&revision=2"), None).await;
    page.shows(&["Revision 2 has been compacted."]).await;
}

#[tokio::test]
async fn a_restricted_user_sees_only_readable_keys() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    for key in ["app/a", "secret/a", "shared", "shared-secret"] {
        client.put(key, "value").await.unwrap();
    }
    users::protect(&cluster).await;
    page.visit(&url(&cluster, ""), Some(&format!("ann:{}", users::password("ann")))).await;
    page.shows(&["2 keys", "app/a", "shared"]).await;
    assert!(!text(&mut page).await.contains("secret"));
    page.visit(&url(&cluster, "key=secret/a"), None).await;
    page.shows(&["You do not have permission to read this key."]).await;
}

#[tokio::test]
async fn without_a_quorum_the_page_says_that_its_data_can_be_outdated() {
    let Some((mut cluster, client, mut page)) = start(3).await else { return };
    client.put("key", "last value").await.unwrap();
    page.visit(&url(&cluster, ""), None).await;
    page.shows(&["last value"]).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    page.shows(&["cannot reach a quorum"]).await;
    page.click("key").await;
    page.shows(&["Current value", "last value", "cannot reach a quorum"]).await;
    page.fits("no-quorum").await;
    cluster.kvctl(&["ls", "--timeout", "1s"]).await.fails(5, &[]);
    assert_eq!(cluster.kvctl(&["ls", "--consistency", "serializable"]).await.succeeds().out, "key\n");
    cluster.nodes[0].kill();
    page.shows(&["The node is not responding."]).await;
}
