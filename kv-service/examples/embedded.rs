//! Runs a node inside this program, without a separate server. The program uses the same client
//! library as for a cluster.
//!
//! `cargo run -p kv-service --example embedded`

use kv_service::embedded::Node;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let node = Node::alone(dir.path()).await?;
    let client = node.client();

    let mut watch = client.watch("greeting").since(1);
    client.put("greeting", "hello").await?;
    client.put("greeting", "good morning").await?;
    for _ in 0..2 {
        let update = watch.next().await?;
        let value = update.changes[0].new.as_ref().expect("it was set");
        println!("revision {}: {}", update.revision, String::from_utf8_lossy(&value.bytes));
    }
    client.close().await?;
    node.stop().await?;

    // After a restart, the node still has its data.
    let node = Node::alone(dir.path()).await?;
    let found = node.client().get("greeting").await?.value.expect("it was put");
    println!("after a restart: {}", String::from_utf8_lossy(&found.bytes));
    node.stop().await?;
    Ok(())
}
