//! Restarts replicas with their data directories at other addresses.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::join_all;
use kv_service_replica::{Member, MemberRole};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::waiting::eventually;
use crate::{Node, TestSite, proxy, sum};

/// Starts the replica that was first at address `first` at address `to`, with the default name and the original list.
async fn start_at(site: &TestSite, first: usize, to: usize) -> Node {
    site.start(to, "", |options, _| options.dir = site.dir.path().join(first.to_string())).await
}

async fn relocate(site: &TestSite, replica: Node, first: usize, to: usize) -> Node {
    replica.stop().await.expect("the replica stops");
    start_at(site, first, to).await
}

async fn start_cluster(site: &TestSite) -> [Node; 3] {
    let replicas = site.start_three().await;
    for replica in &replicas {
        replica.execute(&1).await.expect("the cluster serves");
    }
    replicas.try_into().ok().expect("three replicas")
}

async fn member(site: &TestSite, asked: &Node, first: usize) -> Option<Member> {
    let members = asked.members().await.expect("the cluster serves");
    members.into_iter().find(|member| member.name == site.addresses[first])
}

async fn wait_until_listed(site: &TestSite, asked: &Node, first: usize, at: usize) -> Member {
    eventually("the new address is listed", async || {
        member(site, asked, first).await.filter(|member| member.peer_address == site.addresses[at])
    })
    .await
}

fn copy_directory(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_moved_voter_or_learner_changes_only_its_addresses_and_can_move_back() {
    let site = TestSite::new(6);
    let [first, _second, voter] = start_cluster(&site).await;
    let learner = start_at(&site, 3, 3).await;
    first.add_learner(&site.addresses[3]).await.unwrap();
    assert_eq!(sum(&learner).await, 3);
    let mut moved = Vec::new();
    for (replica, from, role) in [(voter, 2, MemberRole::Voter), (learner, 3, MemberRole::Learner)] {
        let before = member(&site, &first, from).await.unwrap();
        moved.push(relocate(&site, replica, from, from + 2).await);
        let new = &site.addresses[from + 2];
        let expected = Member { role, peer_address: new.clone(), client_address: new.clone(), ..before };
        assert_eq!(wait_until_listed(&site, &first, from, from + 2).await, expected);
    }
    let _back = relocate(&site, moved.remove(0), 2, 2).await;
    wait_until_listed(&site, &first, 2, 2).await;
}

#[tokio::test]
async fn a_learner_that_moves_before_its_first_entry_is_found() {
    let site = TestSite::new(6);
    let [first, _second, third] = start_cluster(&site).await;
    // The learner is added through the address at which it listens, and recorded at one that nobody can reach.
    let learner = site.start(3, "", |_, extra| extra.listen = site.addresses[4].parse().ok()).await;
    first.add_learner(&site.addresses[4]).await.unwrap();
    third.execute(&1).await.unwrap();
    assert_eq!(learner.node().observe().borrow().cluster_id, None);

    let learner = relocate(&site, learner, 3, 5).await;
    assert_eq!(wait_until_listed(&site, &first, 3, 5).await.role, MemberRole::Learner);
    assert_eq!(sum(&learner).await, 4);
}

#[tokio::test]
async fn a_new_replica_at_a_freed_address_is_told_where_its_namesake_has_moved() {
    let site = TestSite::new(4);
    let [first, _second, third] = start_cluster(&site).await;
    let _moved = relocate(&site, third, 2, 3).await;
    wait_until_listed(&site, &first, 2, 3).await;
    let _new = site.start(2, "new", |_, _| {}).await;
    let refusal = first.add_member(&site.addresses[2]).await.unwrap_err().to_string();
    assert!(refusal.contains(&format!("at {}; set `Options::name`", site.addresses[3])), "{refusal}");
}

#[tokio::test]
async fn a_name_that_has_become_the_address_of_another_member_is_refused_but_a_node_id_works() {
    let site = TestSite::new(4);
    let [first, second, third] = start_cluster(&site).await;
    let _third = relocate(&site, third, 2, 3).await;
    let namesake = wait_until_listed(&site, &first, 2, 3).await.id;
    let second = relocate(&site, second, 1, 2).await;
    let resident = wait_until_listed(&site, &first, 1, 2).await.id;
    second.stop().await.unwrap();

    let ambiguous = &site.addresses[2];
    for refused in [first.remove_member(ambiguous).await, first.replace_member(ambiguous, ambiguous).await] {
        let refusal = refused.unwrap_err().to_string();
        assert!(
            refusal.contains(&namesake.to_string()) && refusal.contains(&resident.to_string()),
            "{refusal}"
        );
    }
    first.remove_member(&resident.to_string()).await.unwrap();
    let ids: Vec<_> = first.members().await.unwrap().iter().map(|member| member.id).collect();
    assert!(ids.len() == 2 && ids.contains(&namesake));
}

#[tokio::test]
async fn all_replicas_move_at_once_with_an_updated_list() {
    let site = TestSite::new(6);
    for replica in start_cluster(&site).await {
        replica.stop().await.unwrap();
    }
    let moved = join_all((0..3).map(|first| {
        let site = &site;
        site.start(first + 3, "", move |options, _| {
            options.dir = site.dir.path().join(first.to_string());
            options.replicas = site.addresses[3..].to_vec();
        })
    }))
    .await;
    for first in 0..3 {
        wait_until_listed(&site, &moved[0], first, first + 3).await;
    }
}

/// The third replica and the leader know only each other's old addresses, so the first has to pass the request on.
#[tokio::test]
async fn a_moved_replica_finds_a_moved_leader_and_both_outlive_the_third() {
    let site = TestSite::new(5);
    let [first, second, third] = start_cluster(&site).await;
    third.stop().await.unwrap();
    let second = relocate(&site, second, 1, 3).await;
    let id = wait_until_listed(&site, &first, 1, 3).await.id;
    eventually("the moved replica leads", async || {
        _ = first.node().transfer_leadership(Some(id)).await;
        second.is_leader().await.ok()?.then_some(())
    })
    .await;
    let third = start_at(&site, 2, 4).await;
    wait_until_listed(&site, &first, 2, 4).await;
    assert_eq!(sum(&third).await, 3);
    first.stop().await.unwrap();
    assert_eq!(third.execute(&1).await, Ok(4));
}

#[tokio::test]
async fn a_recorded_address_stays_for_as_long_as_it_leads_to_the_member() {
    let site = TestSite::new(5);
    let [first, second, third] = start_cluster(&site).await;
    third.stop().await.unwrap();
    let listener = TcpListener::bind(&site.addresses[2]).await.unwrap();
    let disconnect = Arc::new(Notify::new());
    let forwarding = tokio::spawn(proxy(listener, site.addresses[3].clone(), Arc::clone(&disconnect)));
    let third = start_at(&site, 2, 3).await;
    assert_eq!(sum(&third).await, 3);
    // A later move is recorded, so the leader has had time for the earlier one.
    let _second = relocate(&site, second, 1, 4).await;
    wait_until_listed(&site, &first, 1, 4).await;
    assert_eq!(member(&site, &first, 2).await.unwrap().peer_address, site.addresses[2]);

    forwarding.abort();
    disconnect.notify_waiters();
    wait_until_listed(&site, &first, 2, 3).await;
}

#[tokio::test]
async fn neither_a_copy_nor_a_removed_member_gets_its_address_recorded() {
    let site = TestSite::new(7);
    let [first, second, third] = start_cluster(&site).await;
    let removed = start_at(&site, 3, 3).await;
    first.add_learner(&site.addresses[3]).await.unwrap();
    assert_eq!(sum(&removed).await, 3);
    removed.stop().await.unwrap();
    first.remove_member(&site.addresses[3]).await.unwrap();
    third.stop().await.unwrap();
    copy_directory(&site.dir.path().join("2"), &site.dir.path().join("4")).unwrap();
    let third = start_at(&site, 2, 2).await;
    assert_eq!(sum(&third).await, 3);

    let _strangers = [start_at(&site, 4, 4).await, start_at(&site, 3, 5).await];
    let _second = relocate(&site, second, 1, 6).await;
    wait_until_listed(&site, &first, 1, 6).await;
    assert_eq!(member(&site, &first, 2).await.unwrap().peer_address, site.addresses[2]);
    assert_eq!(member(&site, &first, 3).await, None);

    // An operator may choose the copy, which also renames the member. The original does not take its address back.
    first.add_member(&site.addresses[4]).await.unwrap();
    third.execute(&1).await.unwrap();
    assert_eq!(member(&site, &third, 4).await.unwrap().peer_address, site.addresses[4]);
}
