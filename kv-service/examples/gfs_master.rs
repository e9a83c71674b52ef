//! The master of a file system like GFS: a namespace, chunk leases and chunk version numbers. A lease stays
//! valid after the leader is killed, and a chunk server that has missed a version gets no lease.
//!
//! `cargo run -p kv-service --example gfs_master`

use std::collections::BTreeMap;
use std::error::Error;

use kv_service::replica::{Application, Options, Replica, ReplicaBuilder};
use serde::{Deserialize, Serialize};
use {Command::*, Reply::*};

const LEASE_SECONDS: u64 = 60;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Create(String),
    Rename(String, String),
    Delete(String),
    AddChunk(String),
    // `server` has `version` of `chunk`, and asks to be its primary. `now` is the time of the caller.
    Acquire { chunk: u64, server: u8, version: u64, now: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Reply {
    Done,
    Added(u64),
    Granted(Lease),
    Held(Lease),
    Stale,
    Exists,
    NotFound,
}

/// The latest lease of a chunk. A new chunk has version 0 and a lease that has expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Lease {
    primary: u8,
    version: u64,
    expires: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Master {
    files: BTreeMap<String, Vec<u64>>,
    chunks: BTreeMap<u64, Lease>,
    last_chunk: u64,
    /// The latest time of any command. A caller with a slow clock does not move it back.
    now: u64,
}

impl Application for Master {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, command: Command) -> Reply {
        match command {
            Create(name) | Rename(_, name) if self.files.contains_key(&name) => return Exists,
            Create(name) => _ = self.files.insert(name, Vec::new()),
            Rename(from, to) => {
                let Some(chunks) = self.files.remove(&from) else { return NotFound };
                self.files.insert(to, chunks);
            }
            Delete(name) => {
                let Some(chunks) = self.files.remove(&name) else { return NotFound };
                self.chunks.retain(|chunk, _| !chunks.contains(chunk));
            }
            AddChunk(name) => {
                let Some(chunks) = self.files.get_mut(&name) else { return NotFound };
                self.last_chunk += 1;
                chunks.push(self.last_chunk);
                self.chunks.insert(self.last_chunk, Lease::default());
                return Added(self.last_chunk);
            }
            Acquire { chunk, server, version, now } => {
                self.now = self.now.max(now);
                let Some(lease) = self.chunks.get_mut(&chunk) else { return NotFound };
                if self.now < lease.expires {
                    return Held(*lease);
                } else if version != lease.version {
                    return Stale;
                }
                let expires = self.now.saturating_add(LEASE_SECONDS);
                *lease = Lease { primary: server, version: lease.version + 1, expires };
                return Granted(*lease);
            }
        }
        Done
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    story().await
}

async fn story() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let mut replicas = Vec::new();
    for options in Options::on_loopback(dir.path(), 3)? {
        replicas.push(ReplicaBuilder::new(options).start(Master::default()).await?);
    }
    // Moves the leader to the end.
    while !replicas[2].is_leader().await? {
        replicas.rotate_left(1);
    }
    let ask = async |replica: &Replica<_>, command: Command, expected: Reply| {
        replica.execute(&command).await.map(|reply| {
            println!("{command:?}: {reply:?}");
            assert_eq!(reply, expected);
        })
    };
    let acquire = |server, version, now| Acquire { chunk: 1, server, version, now };
    let first = Lease { primary: 1, version: 1, expires: 160 };
    ask(&replicas[0], Create("/draft".into()), Done).await?;
    ask(&replicas[1], AddChunk("/draft".into()), Added(1)).await?;
    ask(&replicas[2], acquire(1, 0, 100), Granted(first)).await?;
    println!("Servers 1 and 2 store version 1. Server 3 is down, and keeps version 0.");
    drop(replicas.pop());
    println!("The leader is killed. The file and the lease remain.");
    ask(&replicas[0], Rename("/draft".into(), "/log".into()), Done).await?;
    ask(&replicas[1], acquire(2, 1, 159), Held(first)).await?;
    println!("The lease expires. Server 3 is stale. Server 2 gets a lease, although its clock is slow.");
    ask(&replicas[0], acquire(3, 0, 170), Stale).await?;
    ask(&replicas[1], acquire(2, 1, 150), Granted(Lease { primary: 2, version: 2, expires: 230 })).await?;
    ask(&replicas[0], Delete("/log".into()), Done).await?;
    ask(&replicas[1], acquire(2, 2, 240), NotFound).await?;
    Ok(())
}

#[cfg(test)]
#[cfg(feature = "testing")]
mod tests {
    use kv_service::replica::simulation::{Dice, Simulation};

    use super::*;

    #[tokio::test]
    async fn the_lease_remains_after_the_leader_is_killed() {
        story().await.unwrap();
    }

    #[test]
    fn no_fault_breaks_the_rules() {
        let command = |dice: &mut Dice, master: &Master| {
            let [name, other] = [(); 2].map(|()| dice.pick(&["/a", "/b", "/c"]).to_owned());
            let (chunk, server) = (master.last_chunk.saturating_sub(dice.below(3)), dice.below(3) as u8);
            let version =
                master.chunks.get(&chunk).map_or(0, |lease| lease.version).saturating_sub(dice.below(2));
            match dice.below(20) {
                0..2 => Create(name),
                2 => Rename(name, other),
                3 => Delete(name),
                4..7 => AddChunk(name),
                _ => {
                    Acquire { chunk, server, version, now: (master.now + dice.below(50)).saturating_sub(20) }
                }
            }
        };
        Simulation::new(Master::default, command)
            .invariant("each chunk is in exactly one file", |master| {
                let mut listed: Vec<_> = master.files.values().flatten().collect();
                listed.sort();
                listed.into_iter().eq(master.chunks.keys())
            })
            .transition("time never goes back", |step| step.before.now <= step.after.now)
            .transition("a lease follows the last one, and goes to a server with its version", |step| {
                let (Acquire { chunk, version, .. }, Granted(new)) = (step.command, step.reply) else {
                    return true;
                };
                let old = step.before.chunks[chunk];
                old.expires <= step.after.now && *version == old.version && new.version > old.version
            })
            .seeds(0..3)
            .run()
            .unwrap();
    }
}
