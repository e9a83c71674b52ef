//! Renews, rotates, adds and replaces while an application writes. No write may fail.

use std::cell::{Cell, RefCell};

use super::*;

/// Runs `change` while the client in `writer` increments a key, and checks that each increment was applied once.
async fn under_load(writer: &RefCell<Client>, change: impl Future<Output = ()>) {
    let is_done = Cell::new(false);
    let write = async {
        let mut expected = 0;
        while !is_done.get() {
            let client = writer.borrow().clone();
            expected += 1;
            assert_eq!(client.increment("pay/count", 1).await.unwrap().value, expected);
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
        assert!(expected > 1);
    };
    let change = async {
        change.await;
        is_done.set(true);
    };
    tokio::join!(write, change);
}

impl Site {
    async fn add_application(&self) -> RefCell<Client> {
        self.as_root("user add pay --prefix pay/ --save pay.context").await.succeeds();
        RefCell::new(self.client("pay.context"))
    }

    async fn roll_out(&mut self, config: &str) {
        for at in 0..self.nodes.len() {
            assert!(self.nodes[at].terminate().await.success());
            self.start_node(at, config);
            self.wait_until_ready(at, "next/root.context").await;
        }
    }

    async fn certificate_expiry(&self, at: usize) -> u64 {
        let page = self.curl(at, "/metrics").await;
        let line =
            page.lines().find_map(|line| line.strip_prefix("kv_certificate_expiry_timestamp_seconds "));
        line.unwrap_or_else(|| panic!("{page}")).parse::<f64>().unwrap() as u64
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_machine_is_added_and_another_is_replaced_at_a_new_address() {
    let mut site = Site::start(3).await;
    let writer = site.add_application().await;
    under_load(&writer, async {
        let fourth = site.add_machine();
        site.start_node(3, "prod/kvd.toml");
        site.as_root(&format!("member add {fourth}")).await.succeeds();
        site.nodes[0].kill();
        let fifth = site.add_machine();
        site.start_node(4, "prod/kvd.toml");
        site.as_root(&format!("member replace {} {fifth}", site.nodes[0].name)).await.succeeds();
    })
    .await;
    let members = site.client("prod/root.context").members().await.unwrap();
    let mut names = Vec::from_iter(members.into_iter().map(|member| member.name));
    names.sort();
    assert_eq!(names, Vec::from_iter(site.nodes[1..].iter().map(|node| node.name.clone())));
    assert!(site.curl(4, "/metrics").await.contains("kv_build"));
}

#[tokio::test]
#[ignore = "slow"]
async fn the_ca_is_rotated_and_the_old_one_gives_no_access() {
    let mut site = Site::start(3).await;
    let writer = site.add_application().await;
    site.kvd("rotate-ca prod next").await.succeeds();
    under_load(&writer, async {
        site.roll_out("next/transition.toml").await;
        assert!(site.curl(0, "/metrics").await.contains("kv_build"), "the old CA is enough");
        site.kvctl("--context next/root.context user add pay --prefix pay/ --save pay.context")
            .await
            .succeeds();
        writer.replace(site.client("pay.context"));
        site.roll_out("next/kvd.toml").await;
    })
    .await;
    site.as_root("health").await.fails(5, &["unknown issuer"]);
    let thief = site.add_machine();
    site.start_node(3, "prod/kvd.toml");
    site.nodes[3].wait_for_log("unknown issuer").await;
    site.kvctl(&format!("--context next/root.context member add {thief}"))
        .await
        .fails(1, &["unknown issuer"]);
}

#[tokio::test]
#[ignore = "needs faketime"]
async fn certificates_follow_the_clock_and_the_cluster_starts_after_three_years() {
    const DAY: u64 = 24 * 3600;
    let mut site = Site::init(3).await;
    site.set_clock(0);
    site.start_all("prod/kvd.toml");
    let writer = site.add_application().await;
    under_load(&writer, async {
        let first = site.certificate_expiry(0).await;
        for (days, is_later) in [(25, true), (-25, false)] {
            site.set_clock(days);
            for at in 0..3 {
                let is_renewed =
                    |expiry: u64| expiry.abs_diff(first) > 20 * DAY && (expiry > first) == is_later;
                eventually("a renewal", async || is_renewed(site.certificate_expiry(at).await).then_some(()))
                    .await;
            }
        }
    })
    .await;
    site.nodes.iter_mut().for_each(Node::kill);
    site.set_clock(3 * 366);
    site.start_all("prod/kvd.toml");
    site.kvctl("--context pay.context incr pay/count").await.succeeds();
    assert!(!site.as_root("doctor --seconds 0").await.out.contains("certificate"));
}
