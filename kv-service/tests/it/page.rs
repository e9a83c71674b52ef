//! Opens the page `/ui` in a browser without a window.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use crate::cluster::{Cluster, eventually};

/// The names of the browser on Debian and on other systems.
const BROWSERS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

fn browser() -> Option<PathBuf> {
    let folders: Vec<_> = env::split_paths(&env::var_os("PATH")?).collect();
    let mut paths = BROWSERS.iter().flat_map(|name| folders.iter().map(move |folder| folder.join(name)));
    paths.find(|path| path.is_file())
}

/// Opens the page of a node, and returns its contents after some seconds.
async fn contents(browser: &PathBuf, cluster: &Cluster, at: usize) -> String {
    let profile = cluster.scratch().join("browser").display().to_string();
    let mut command = Command::new(browser);
    command.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]);
    command.args(["--disable-background-networking", "--disable-component-update"]);
    command.args(["--virtual-time-budget=5000", "--dump-dom"]).arg(format!("--user-data-dir={profile}"));
    if rustix::process::geteuid().is_root() {
        command.arg("--no-sandbox");
    }
    command.arg(format!("http://{}/ui", cluster.nodes[at].client)).kill_on_drop(true);
    let opened = timeout(Duration::from_secs(60), command.output()).await;
    let output = opened.expect("the browser ends in time").expect("the browser starts");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[tokio::test]
async fn the_page_shows_nodes_that_fail() {
    let Some(browser) = browser() else {
        return eprintln!("SKIPPED: there is no Chromium in PATH");
    };
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader().await;
    cluster.settle().await;
    let shows = async |cluster: &Cluster, texts: &[&str]| {
        eventually(&format!("{texts:?} on the page"), async || {
            let page = contents(&browser, cluster, leader).await;
            texts.iter().all(|text| page.contains(text)).then_some(())
        })
        .await;
    };
    let [first, second] = [(leader + 1) % 3, (leader + 2) % 3];
    let names: Vec<_> = cluster.nodes.iter().map(|node| node.name.clone()).collect();
    shows(&cluster, &["All 3 members work", &format!("{} leads.", names[leader])]).await;
    cluster.nodes[first].kill();
    shows(&cluster, &["with 1 problem", &format!("{} does not answer.", names[first])]).await;
    cluster.nodes[second].kill();
    shows(&cluster, &["Writes have stopped: no majority", "Start kvd on"]).await;
}
