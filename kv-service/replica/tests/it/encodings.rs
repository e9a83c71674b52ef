//! Tests applications with their own encoding.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use kv_service_replica::Consistency::Linearizable;
use kv_service_replica::simulation::{Dice, Simulation};
use kv_service_replica::{
    Application, ExtraOptions, OldVersion, Options, ProposeError, ReadError, ReplicaBuilder, restore_backup,
};
use serde::{Deserialize, Serialize};

use super::digests::start;
use super::json::Stored as Json;
use super::{Counter, TestSite};
use crate::waiting::eventually;

/// postcard supports neither this type nor the state.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Command {
    Add { account: String, amount: f64 },
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Bank<const VERSION: u32 = 1> {
    #[serde(flatten)]
    balances: BTreeMap<String, i64>,
}

impl<const VERSION: u32> Bank<VERSION> {
    fn with(balances: &[(&str, i64)]) -> Json<Self> {
        Json(Self { balances: balances.iter().map(|(account, sum)| ((*account).to_owned(), *sum)).collect() })
    }
}

fn add(amount: f64) -> Json<Command> {
    Json(Command::Add { account: "ann".to_owned(), amount })
}

/// As version 2, it succeeds `Counter`, which uses postcard.
impl<const VERSION: u32> Application for Json<Bank<VERSION>> {
    type Command = Json<Command>;
    type Reply = i64;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, Json(Command::Add { account, amount }): Json<Command>) -> i64 {
        let balance = self.0.balances.entry(account).or_default();
        *balance += amount as i64;
        *balance
    }

    fn old_version(_: u32) -> Option<OldVersion<Self>> {
        let to_old = |Json(Command::Add { amount, .. }): &Json<Command>| Some(*amount as i64);
        let old = OldVersion::commands(|delta: i64| add(delta as f64), to_old);
        Some(
            old.state(
                |Counter(sum)| Bank::with(&[("ann", sum)]),
                |bank: &Self| Counter(bank.0.balances["ann"]),
            ),
        )
    }
}

#[tokio::test]
async fn commands_snapshots_and_backups_use_the_applications_encoding() {
    let site = TestSite::new(1);
    let replica = start(&site, 0, Bank::<1>::with(&[])).await;
    assert_eq!(replica.execute(&add(5.0)).await, Ok(5));
    // JSON has no NaN, so this command would stop every replica.
    assert_eq!(replica.execute(&add(f64::NAN)).await, Err(ProposeError::Unencodable));
    replica.node().trigger_snapshot().await;
    eventually("a snapshot", async || replica.node().status().await.filter(|now| now.snapshot_bytes > 0))
        .await;
    assert_eq!(replica.execute(&add(2.0)).await, Ok(7));
    let backup = site.dir.path().join("backup");
    replica.save_backup(&backup).await.unwrap();
    assert!(String::from_utf8_lossy(&std::fs::read(&backup).unwrap()).contains(r#"{"ann":7}"#));
    replica.stop().await.unwrap();

    let options =
        Options::new(site.dir.path().join("1"), site.addresses[0].parse().unwrap(), &site.addresses);
    restore_backup(&backup, &options, &ExtraOptions::default()).await.unwrap();
    let restarted = start(&site, 0, Bank::<1>::with(&[])).await;
    assert_eq!(restarted.execute(&add(1.0)).await, Ok(8));
    restarted.stop().await.unwrap();
    let restored = ReplicaBuilder::new(options).start(Bank::<1>::with(&[])).await.unwrap();
    assert_eq!(restored.execute(&add(3.0)).await, Ok(10));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_digest_notices_swapped_values() {
    let site = TestSite::new(3);
    let state =
        |at| Bank::<1>::with(if at == 2 { &[("ann", 1), ("bob", 2)] } else { &[("ann", 2), ("bob", 1)] });
    let replicas = join_all((0..3).map(|at| start(&site, at, state(at)))).await;
    let is_refused = async || replicas[2].read(Linearizable, |_| ()).await == Err(ReadError::Diverged);
    eventually("a refused read", async || is_refused().await.then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switch_from_postcard_needs_a_new_version() {
    let site = TestSite::new(3);
    let old = join_all((0..3).map(|at| start(&site, at, Counter(0)))).await;
    old[0].execute(&5).await.unwrap();
    let mut new = Vec::new();
    for (at, replica) in old.into_iter().enumerate() {
        replica.compared().await.unwrap();
        replica.stop().await.unwrap();
        let address = site.addresses[at].parse().unwrap();
        let options = Options::new(site.dir.path().join(at.to_string()), address, &site.addresses);
        let error = ReplicaBuilder::new(options).start(Bank::<1>::with(&[])).await.err().unwrap();
        assert!(error.to_string().contains("the encoding of `command` has changed from postcard"), "{error}");
        new.push(start(&site, at, Bank::<2>::with(&[("ann", 0)])).await);
        assert_eq!(new[at].execute(&add(1.0)).await, Ok(6 + at as i64));
    }
    eventually("version 2", async || (new[0].version().await == Ok(2)).then_some(())).await;
    assert_eq!(new[0].execute(&add(2.0)).await, Ok(10));
}

#[test]
fn the_simulation_uses_the_applications_encoding() {
    let command = |dice: &mut Dice, _: &Json<Bank>| add(dice.below(9) as f64);
    let report = Simulation::new(Json::default, command).seeds(0..2).run().unwrap();
    assert!(report.restores > 0, "{report:?}");
}
