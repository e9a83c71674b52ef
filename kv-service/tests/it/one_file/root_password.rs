//! `kvd reset-root`, and a rotation with an outdated `root.context`.

use super::*;

#[tokio::test]
async fn only_the_key_of_the_nodes_resets_root() {
    let site = Site::start(1).await;
    site.as_root("user passwd root --save lost.context").await.succeeds();
    let rotation = site.kvd("rotate-ca prod next").await.succeeds().out;
    assert!(
        rotation.contains("kvd reset-root next") && !site.path("next/root.context").exists(),
        "{rotation}"
    );

    // This file trusts the nodes, but has a key that they do not.
    fs::create_dir(site.path("other")).unwrap();
    fs::copy(site.path("next/transition.toml"), site.path("other/kvd.toml")).unwrap();
    site.kvd("reset-root other").await.fails(1, &["the nodes do not have this CA's key"]);
    site.kvd("reset-root nowhere").await.fails(1, &["nowhere/kvd.toml: No such file"]);
    assert_eq!(fs::read_dir(site.path("other")).unwrap().count(), 1);
    site.kvctl("--context lost.context put key value").await.succeeds();

    for has_context in [true, false] {
        if !has_context {
            fs::remove_file(site.path("prod/root.context")).unwrap();
        }
        site.kvd("reset-root prod").await.succeeds();
        assert_eq!(site.as_root("get key").await.succeeds().out, "value");
    }
    assert_eq!(site.path("prod/root.context").metadata().unwrap().permissions().mode() & 0o077, 0);
    site.kvctl("--context lost.context get key").await.fails(7, &[]);
    site.nodes[0].wait_for_log("root has logged in with the CA's key").await;
}
