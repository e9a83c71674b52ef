//! A cluster of three raft-rs `RawNode`s for the single-threaded benchmark.

use raft::eraftpb::Message;

use super::member::{LEADER, Member, Output};
use crate::rounds::Cluster;
use crate::workload::Tally;

/// The messages in transit to each member.
#[derive(Default)]
struct Inboxes([Vec<Message>; 3]);

impl Output for Inboxes {
    fn send(&mut self, to: usize, message: Message) {
        self.0[to].push(message);
    }

    fn reply(&mut self, _reply: usize) {}
}

pub(crate) struct Cores {
    members: [Member; 3],
    inboxes: Inboxes,
}

impl Cores {
    /// Lets the leader act on its new inputs, and delivers messages until none are left.
    fn deliver(&mut self) {
        self.members[LEADER].flush(&mut self.inboxes);
        while self.inboxes.0.iter().any(|inbox| !inbox.is_empty()) {
            for (at, member) in self.members.iter_mut().enumerate() {
                if !self.inboxes.0[at].is_empty() {
                    self.inboxes.0[at].drain(..).for_each(|message| member.receive(message));
                    member.flush(&mut self.inboxes);
                }
            }
        }
    }
}

impl Cluster for Cores {
    fn new() -> Self {
        let mut cluster = Self { members: [0, 1, 2].map(Member::new), inboxes: Inboxes::default() };
        cluster.deliver();
        cluster
    }

    fn round(&mut self, commands: impl Iterator<Item = Vec<u8>>) -> usize {
        self.members[LEADER].propose(commands);
        self.deliver();
        self.members[LEADER].tally.commands
    }

    fn finish(&mut self) -> [Tally; 3] {
        self.members[LEADER].tick();
        self.deliver();
        self.members.each_ref().map(|member| member.tally)
    }
}
