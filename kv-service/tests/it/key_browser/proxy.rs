//! Tests the status page and the key browser behind a reverse proxy.

use std::io;

use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::{start, wait_for_recovery};

/// Serves the node below `/kvd`, and returns that URL.
async fn proxy(node: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = listener.local_addr().expect("it is bound");
    tokio::spawn(async move {
        while let Ok((browser, _)) = listener.accept().await {
            tokio::spawn(forward(BufReader::new(browser), node.clone()));
        }
    });
    format!("http://{address}/kvd")
}

async fn forward(mut browser: BufReader<TcpStream>, node: String) -> io::Result<()> {
    let mut head = String::new();
    while browser.read_line(&mut head).await? > "\r\n".len() {}
    let Some(rest) = head.strip_prefix("GET /kvd/") else {
        return browser.write_all(b"HTTP/1.0 404 Not Found\r\n\r\n").await;
    };
    let Ok(mut node) = TcpStream::connect(node).await else {
        return browser.write_all(b"HTTP/1.0 502 Bad Gateway\r\n\r\n<html>Bad Gateway</html>").await;
    };
    node.write_all(format!("GET /{}", rest.replace("keep-alive", "close")).as_bytes()).await?;
    tokio::io::copy(&mut node, &mut browser).await.map(drop)
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn the_pages_work_below_a_path_prefix_and_announce_a_dead_or_hanging_node() {
    let Some((mut cluster, client, mut page)) = start(1).await else { return };
    client.put("greeting", "hello").await.unwrap();
    let root = proxy(cluster.nodes[0].client.clone()).await;
    for path in ["/", "/ui/"] {
        page.visit(&format!("{root}{path}"), None).await;
        page.wait_for_text(&["Live from", "Rates over the last"]).await;
        page.click("Keys").await;
        page.wait_for_text(&["hello"]).await;
    }
    page.visit(&format!("{root}/ui/keys/#key=greeting"), None).await;
    page.wait_for_text(&["Current value"]).await;

    cluster.nodes[0].signal(Signal::STOP);
    page.wait_for_text(&["The node is not responding."]).await;
    cluster.nodes[0].signal(Signal::CONT);
    wait_for_recovery(&mut page).await;
    cluster.nodes[0].kill();
    page.wait_for_text(&["The node is not responding."]).await;
    page.assert_fits_viewport("dead-node").await;
    cluster.nodes[0].start();
    wait_for_recovery(&mut page).await;
    page.click("Cluster").await;
    page.wait_for_text(&["Live from"]).await;
}
