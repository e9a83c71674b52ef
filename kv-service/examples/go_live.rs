//! The atomic test-and-set with which VM-FT decides whether the primary or the backup virtual machine goes
//! live when they lose contact. The answer stays the same after the leader of the replicas is killed.
//!
//! `cargo run -p kv-service --example go_live`

use std::error::Error;

use kv_service::replica::{Application, Options, Replica, ReplicaBuilder};
use serde::{Deserialize, Serialize};
use {Command::*, Machine::*};

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Machine {
    Primary,
    Backup,
}

/// Each command carries the generation of its sender, so a sender can repeat it safely.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Command {
    /// The machine has lost contact, and asks to go live. If the reply is `false`, it halts.
    GoLive(u64, Machine),
    /// The winner has a new backup. The reply is `true` if this command starts the next generation.
    NewPair(u64, Machine),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Pair {
    generation: u64,
    winner: Option<Machine>,
}

impl Application for Pair {
    type Command = Command;
    type Reply = bool;

    fn apply(&mut self, command: Command) -> bool {
        match command {
            GoLive(generation, _) | NewPair(generation, _) if generation != self.generation => false,
            GoLive(_, machine) => *self.winner.get_or_insert(machine) == machine,
            NewPair(_, machine) if self.winner != Some(machine) => false,
            NewPair(..) => {
                *self = Self { generation: self.generation + 1, winner: None };
                true
            }
        }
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
        replicas.push(ReplicaBuilder::new(options).start(Pair::default()).await?);
    }
    // Moves the leader to the end.
    while !replicas[2].is_leader().await? {
        replicas.rotate_left(1);
    }
    let ask = async |replica: &Replica<_>, command: Command, expected: bool| {
        replica.execute(&command).await.map(|reply| {
            println!("{command:?}: {reply}");
            assert_eq!(reply, expected);
        })
    };
    println!("The machines lose contact, and the backup asks first.");
    ask(&replicas[2], GoLive(0, Backup), true).await?;
    drop(replicas.pop());
    println!("The leader is killed. The primary loses, and the backup gets the same answer again.");
    ask(&replicas[0], GoLive(0, Primary), false).await?;
    ask(&replicas[1], GoLive(0, Backup), true).await?;
    println!("The winner forms a new pair. Only a machine of that generation can win.");
    ask(&replicas[1], NewPair(0, Backup), true).await?;
    ask(&replicas[0], GoLive(0, Primary), false).await?;
    ask(&replicas[0], GoLive(1, Primary), true).await?;
    Ok(())
}

#[cfg(test)]
#[cfg(feature = "testing")]
mod tests {
    use kv_service::replica::simulation::{Dice, Simulation, Transition};

    use super::*;

    #[tokio::test]
    async fn the_winner_stays_the_same_after_the_leader_is_killed() {
        story().await.unwrap();
    }

    #[test]
    fn one_machine_wins_each_generation() {
        let command = |dice: &mut Dice, pair: &Pair| {
            let (generation, machine) =
                (pair.generation.saturating_sub(dice.below(2)), dice.pick(&[Primary, Backup]));
            if dice.chance(250) { NewPair(generation, machine) } else { GoLive(generation, machine) }
        };
        let first_wins =
            |Transition { before, command, reply, after, .. }: &Transition<'_, Pair>| match **command {
                GoLive(generation, machine) if generation == before.generation => {
                    let winner = before.winner.unwrap_or(machine);
                    after.winner == Some(winner) && **reply == (machine == winner)
                }
                NewPair(..) if **reply => after.generation > before.generation,
                GoLive(..) | NewPair(..) => !**reply && after == before,
            };
        Simulation::new(Pair::default, command)
            .transition("only the first machine of the current generation wins", first_wins)
            .seeds(0..3)
            .run()
            .unwrap();
    }
}
