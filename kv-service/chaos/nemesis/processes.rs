//! Faults that kill a process, suspend it once, or suspend it briefly many times.

use std::thread::sleep;
use std::time::Instant;

use anyhow::Result;
use rustix::process::Signal;

use super::{Nemesis, Target};

impl Nemesis {
    pub(crate) fn kill(&mut self, target: Target) -> Result<()> {
        let (node, name) = self.choose(target)?;
        self.cluster.log_event(format!("kill {name}"));
        self.cluster.kill(&[node]);
        self.wait_between(0, 2500)?;
        self.cluster.start(node)
    }

    pub(crate) fn stop(&mut self) -> Result<()> {
        let (node, name) = self.choose(Target::Any)?;
        self.cluster.log_event(format!("SIGTERM to {name}"));
        self.cluster.stop(node)?;
        self.wait_between(0, 1000)?;
        self.cluster.start(node)
    }

    pub(crate) fn kill_all(&mut self) -> Result<()> {
        self.cluster.log_event("kill all members");
        let mut members = self.cluster.members.clone();
        self.cluster.kill(&members);
        let first = self.random_index(members.len());
        members.rotate_left(first);
        for node in members {
            self.wait_between(0, 300)?;
            self.cluster.start(node)?;
        }
        Ok(())
    }

    pub(crate) fn pause(&mut self, target: Target) -> Result<()> {
        let (node, name) = self.choose(target)?;
        let time = self.random_duration(200, 5000);
        self.cluster.log_event(format!("freeze {name} for {time:?}"));
        self.freeze(node, time)
    }

    pub(crate) fn freeze_repeatedly(&mut self) -> Result<()> {
        let (node, name) = self.choose(Target::Any)?;
        let (off, on) = (self.random_duration(20, 400), self.random_duration(5, 100));
        self.cluster.log_event(format!("repeatedly freeze {name} for {off:?} and resume it for {on:?}"));
        let end = Instant::now() + self.random_duration(2000, 5000);
        while Instant::now() < end {
            self.cluster.signal(node, Signal::STOP);
            sleep(off);
            self.cluster.signal(node, Signal::CONT);
            sleep(on);
        }
        Ok(())
    }

    /// Injects two faults that overlap. The cluster loses its majority only briefly, if at all.
    pub(crate) fn overlap(&mut self) -> Result<()> {
        let (leader, name) = self.choose(Target::Leader)?;
        match self.rng.below(3) {
            // Partitions the leader from the other nodes, and kills another member just before the partition
            // heals.
            0 => {
                self.cluster.log_event(format!("partition {name}, then kill another member"));
                self.cluster.isolate(leader)?;
                self.wait_between(800, 2500)?;
                let next = self.other_member(leader);
                self.cluster.kill(&[next]);
                self.cluster.heal()?;
                self.wait_between(300, 2000)?;
                self.cluster.start(next)
            }
            // Kills four leaders in a row, each soon after its election.
            1 => {
                self.cluster.log_event(format!("kill {name}, and the next three leaders"));
                for _ in 0..4 {
                    let leader = self.cluster.leader()?;
                    self.cluster.kill(&[leader]);
                    self.cluster.start(leader)?;
                    self.wait_between(50, 900)?;
                }
                Ok(())
            }
            _ => {
                self.cluster.log_event(format!("freeze {name}, then kill it"));
                self.cluster.signal(leader, Signal::STOP);
                self.wait_between(300, 3000)?;
                self.cluster.kill(&[leader]);
                self.cluster.start(leader)
            }
        }
    }
}
