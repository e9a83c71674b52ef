//! Upgrades an application to a version with a new command, new fields and a new rule.

mod compression;
mod under_load;

use std::assert_matches;

use kv_service_replica::{
    Application, Consistency, Event, ExtraOptions, MemberError, OldVersion, Options, ProposeError, Replica,
    ReplicaBuilder, Simple, StartError,
};
use serde::{Deserialize, Serialize};

use super::TestSite;
use super::failures::start_alone;
use crate::builder;
use crate::waiting::{WAIT_TIMEOUT, eventually};

/// Version 1 accepts each job.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Old(Vec<String>);

impl Application for Old {
    type Command = String;
    type Reply = bool;

    fn apply(&mut self, job: String) -> bool {
        self.0.push(job);
        true
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct New {
    jobs: Vec<String>,
    is_paused: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Push { job: String, is_urgent: bool },
    Pause,
}

fn push<T: Into<String>>(job: T) -> Command {
    Command::Push { job: job.into(), is_urgent: false }
}

impl Application for New {
    type Command = Command;
    type Reply = bool;
    const VERSION: u32 = 2;

    fn apply(&mut self, command: Command) -> bool {
        self.apply_at(Self::VERSION, command)
    }

    fn apply_at(&mut self, version: u32, command: Command) -> bool {
        match command {
            Command::Push { job, .. } if version >= 2 && self.jobs.contains(&job) => return false,
            Command::Push { job, is_urgent } => {
                self.jobs.insert(if is_urgent { 0 } else { self.jobs.len() }, job)
            }
            Command::Pause => self.is_paused = true,
        }
        true
    }

    fn old_version(_: u32) -> Option<OldVersion<Self>> {
        let to_old = |command: &Command| match command {
            Command::Push { job, is_urgent: false } => Some(job.clone()),
            _ => None,
        };
        let old = OldVersion::commands(push::<String>, to_old);
        Some(old.state(|jobs| Self { jobs, is_paused: false }, |new: &Self| new.jobs.clone()))
    }
}

pub(super) async fn start<A: Application + Default>(
    site: &TestSite,
    at: usize,
    hold: Option<u32>,
) -> Result<Replica<Simple<A>>, StartError> {
    let (dir, address) =
        (site.dir.path().join(at.to_string()), site.addresses[at].parse().expect("an address"));
    let mut extra = ExtraOptions::default();
    (extra.timeout, extra.log.segment_bytes, extra.hold_version) = (WAIT_TIMEOUT, 1 << 20, hold);
    builder(Options::new(dir, address, &site.addresses[..3]), extra).start(A::default()).await
}

pub(super) async fn state<A: Application>(replica: &Replica<Simple<A>>) -> A {
    replica.read(Consistency::Linearizable, A::clone).await.expect("the read succeeds")
}

pub(super) async fn take_snapshot<A: Application>(replica: &Replica<Simple<A>>) {
    let applied = replica.node().read_index().await.expect("the read succeeds");
    replica.node().trigger_snapshot().await;
    eventually("a snapshot", async || {
        (replica.node().status().await?.raft.snapshot.index >= applied).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_can_return_until_the_version_rises() {
    let site = TestSite::new(5);
    let mut old = Vec::new();
    for at in 0..3 {
        old.push(start::<Old>(&site, at, None).await.unwrap());
    }
    for _ in 0..2 {
        assert_eq!(old[0].execute(&"a".to_owned()).await, Ok(true));
    }
    // One replica upgrades from a snapshot, and the others from their logs.
    take_snapshot(&old[2]).await;
    let mut new = Vec::new();
    for at in (0..3).rev() {
        old.pop().unwrap().stop().await.unwrap();
        new.insert(0, start::<New>(&site, at, (at == 0).then_some(1)).await.unwrap());
        assert_eq!(new[0].execute(&push("a")).await, Ok(true), "the old rule holds");
        assert_eq!(new[0].problem(), None, "no command needs the new version yet");
        for command in [Command::Pause, Command::Push { job: "b".to_owned(), is_urgent: true }] {
            assert_eq!(new[0].execute(&command).await, Err(ProposeError::TooNew { version: 1 }));
        }
    }
    for replica in &new {
        eventually("a report of which replica holds the version back", async || {
            assert_eq!(replica.execute(&Command::Pause).await, Err(ProposeError::TooNew { version: 1 }));
            replica.problem().filter(|text| text.contains(&format!("{} keeps", site.addresses[0])))
        })
        .await;
    }
    take_snapshot(&new[2]).await;
    new.pop().unwrap().stop().await.unwrap();
    let rolled_back = start::<Old>(&site, 2, None).await.unwrap();
    assert_eq!(state(&rolled_back).await.0, ["a"; 5]);
    rolled_back.stop().await.unwrap();
    new.push(start(&site, 2, None).await.unwrap());
    new.remove(0).stop().await.unwrap();
    new.insert(0, start(&site, 0, None).await.unwrap());

    eventually("version 2", async || (new[1].version().await == Ok(2)).then_some(())).await;
    assert!(new[1].problem().is_none_or(|text| !text.contains("refused")));
    let mut events = new[0].events();
    new[0].node().read_index().await.unwrap();
    assert_matches!(events.next().await, Some(Event::State(..)));
    assert_eq!(new[2].execute(&push("a")).await, Ok(false), "the new rule holds on each replica");
    assert_eq!(new[0].execute(&Command::Pause).await, Ok(true));
    assert_matches!(events.next().await, Some(Event::Command(_, command)) if command == push("a"));
    let expected = New { jobs: vec!["a".to_owned(); 5], is_paused: true };
    for replica in &new {
        assert_eq!(state(replica).await, expected);
    }

    // The old binary neither starts nor joins.
    new.pop().unwrap().stop().await.unwrap();
    let refusal = start::<Old>(&site, 2, None).await.err().unwrap().to_string();
    assert!(refusal.contains("uses application version 2, but this binary is at version 1"), "{refusal}");
    let _outdated = start::<Old>(&site, 3, None).await.unwrap();
    let refusal = new[0].add_member(&site.addresses[3]).await;
    assert_matches!(&refusal, Err(MemberError::Refused(text)) if text.contains("is at version 1"));
    let joined = start::<New>(&site, 4, None).await.unwrap();
    new[0].replace_member(&site.addresses[2], &site.addresses[4]).await.unwrap();
    assert_eq!((joined.version().await, state(&joined).await), (Ok(2), expected));
    // The release before this one refuses this cluster version.
    let members = joined.node().observe().borrow().configuration.clone().unwrap();
    assert!(
        members.cluster_version() == 8
            && members.members().iter().all(|member| !members.note(member.id).is_empty())
    );
}

/// An application with commands of type `T` that declares version `V`, but provides no conversions from older versions.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Careless<T, const V: u32>(Vec<T>, T);

impl<T: Clone + Serialize + serde::de::DeserializeOwned + Send + 'static, const V: u32> Application
    for Careless<T, V>
{
    type Command = T;
    type Reply = ();
    const VERSION: u32 = V;

    fn apply(&mut self, command: T) {
        self.0.push(command);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_starts_at_the_version_of_its_application() {
    let site = TestSite::new(1);
    let replica = start_alone(&site, Simple(Careless::<u8, 3>::default())).await;
    assert_eq!((replica.execute(&1).await, replica.version().await), (Ok(()), Ok(3)));
    let (site, mut replicas) = (TestSite::new(3), Vec::new());
    for at in 0..3 {
        replicas.push(start::<New>(&site, at, None).await.unwrap());
    }
    let replies = [replicas[1].execute(&push("a")).await, replicas[1].execute(&push("a")).await];
    assert_eq!(replies, [Ok(true), Ok(false)], "the new rule holds from the start");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forgotten_conversion_is_an_error_that_names_the_data() {
    let site = TestSite::new(1);
    let first = || start_alone(&site, Simple(Careless::<(u8, u8), 1>::default()));
    let replica = first().await;
    replica.execute(&(1, 2)).await.unwrap();
    let entry = format!("the command in entry {}", replica.node().read_index().await.unwrap());
    replica.stop().await.unwrap();
    // A directory of release 0.1.3 has no record of the types.
    let forget_types = || std::fs::remove_file(site.dir.path().join("types")).unwrap();
    forget_types();
    async fn stop_reason<A: Application + Default>(site: &TestSite) -> String {
        let replica = start_alone(site, Simple(A::default())).await;
        let reason = replica.stopped().await.reason;
        assert!(replica.stop().await.is_err());
        reason
    }
    for (reason, phrase) in [
        (stop_reason::<Careless<(u8, u8, u8), 1>>(&site).await, "does not decode as version 1"),
        (stop_reason::<Careless<u8, 1>>(&site).await, "1 of its 2 bytes are left over"),
        (stop_reason::<Careless<(u8, u8), 2>>(&site).await, "has no conversions"),
    ] {
        assert!(reason.contains(&entry) && reason.contains(phrase), "{reason}");
    }

    // None of these failed starts has changed the directory.
    let replica = first().await;
    assert_eq!(state(&replica).await.0, [(1, 2)]);
    take_snapshot(&replica).await;
    replica.stop().await.unwrap();
    forget_types();
    let options = Options::new(site.dir.path(), site.addresses[0].parse().unwrap(), &site.addresses);
    let refusal =
        ReplicaBuilder::new(options).start(Careless::<u8, 1>::default()).await.err().unwrap().to_string();
    assert!(refusal.contains("the state in the snapshot does not decode"), "{refusal}");
}
