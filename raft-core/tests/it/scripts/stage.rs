//! Runs the commands of a script on its nodes, and tracks which node states the output has already shown.

use raft_core::{Effect, Message, Options, RoleName};

use super::command::{Command, NodeAction, Route};
use super::picture::{NodeState, Picture, Transmission};
use super::show;
use crate::support::{ELECTION_TIMEOUT, HEARTBEAT, Network, options};

/// `Command::Settle` sends at most this many heartbeats while it waits for the nodes to stop changing.
const MAX_HEARTBEATS: usize = 50;

pub(super) struct Runner {
    net: Network,
    /// The saved state of the network, to which the script can return.
    saved: Option<Network>,
    /// The state and the members of each node as they were shown last.
    last_shown: Vec<(String, String)>,
    lines: Vec<String>,
    quiet: bool,
    /// The picture of the script, or `None` before the first caption.
    pub(super) picture: Option<Picture>,
    /// The messages that the current command has delivered or dropped.
    transmissions: Vec<Transmission>,
}

/// Runs one command. Returns the lines that it adds to the output.
pub(super) fn perform(runner: &mut Option<Runner>, command: Command) -> Result<Vec<String>, String> {
    match (command, runner) {
        (Command::Nodes { logs, spare }, runner) => *runner = Some(Runner::new(&logs, spare)),
        (_, None) => return Err("no nodes yet".to_owned()),
        (command, Some(runner)) => {
            runner.perform(command)?;
            return Ok(std::mem::take(&mut runner.lines));
        }
    }
    Ok(Vec::new())
}

fn links(from: &[u64], to: &[u64]) -> impl Iterator<Item = (u64, u64)> {
    from.iter().flat_map(move |&from| to.iter().map(move |&to| (from, to)))
}

impl Runner {
    fn new(logs: &[Vec<u64>], spare: u64) -> Self {
        let net = Network::with_spares(&options(), logs, spare);
        let last_shown = net.numbers().map(|_| Default::default()).collect();
        let (lines, transmissions) = (Vec::new(), Vec::new());
        Self { net, saved: None, last_shown, lines, quiet: false, picture: None, transmissions }
    }

    /// Returns a line for each node whose state has changed since it was shown last.
    pub(super) fn changes(&mut self) -> Vec<String> {
        self.draw_nodes();
        let mut lines = Vec::new();
        for (number, last_shown) in self.net.numbers().zip(&mut self.last_shown) {
            let current = match self.net.is_down(number) {
                true => ("down".to_owned(), last_shown.1.clone()),
                false => show::node_state(self.net.node(number)),
            };
            if current != *last_shown {
                let members =
                    if current.1 == last_shown.1 { String::new() } else { format!(", {}", current.1) };
                lines.push(format!("node {number}: {}{members}", current.0));
                *last_shown = current;
            }
        }
        lines
    }

    /// Adds a caption to the picture.
    pub(super) fn caption(&mut self, caption: &str) {
        self.picture.get_or_insert_with(|| Picture::new(self.last_shown.len())).caption(caption);
    }

    fn draw_nodes(&mut self) {
        let Some(picture) = &mut self.picture else { return };
        let states = self.net.numbers().map(|number| match self.net.is_down(number) {
            true => NodeState::down(),
            false => NodeState::from_peer(self.net.node(number)),
        });
        picture.nodes(states.collect());
    }

    fn perform(&mut self, command: Command) -> Result<(), String> {
        match command {
            Command::Quietly(command) => {
                self.quiet = true;
                let result = self.perform(*command);
                self.quiet = false;
                return result;
            }
            Command::Nodes { .. } => return Err("there are nodes already".to_owned()),
            Command::OneEntryPerMessage => self.limit_to_one_entry_per_message(),
            Command::Node { number, action } => {
                self.ensure_up(number)?;
                self.run_action(number, action)?;
            }
            Command::Crash(number) => {
                self.ensure_up(number)?;
                self.net.crash(number);
            }
            Command::Restart(number) => {
                self.ensure_exists(number)?;
                self.net.restart(number);
            }
            Command::TimePasses => self.net.time_passes(ELECTION_TIMEOUT),
            Command::Deliver(Route::Everything) => self.deliver_everything(),
            Command::Lose(Route::Everything) => self.net.lose_messages(),
            Command::Deliver(Route::Links { from, to, only_first }) => {
                links(&from, &to).try_for_each(|(from, to)| self.deliver(from, to, only_first))?;
            }
            Command::Lose(Route::Links { from, to, only_first }) => {
                links(&from, &to)
                    .try_for_each(|(from, to)| self.take(from, to, only_first, false).map(drop))?;
            }
            Command::Cut { from, to } => self.net.cut(from, to),
            Command::Isolate(number) => self.net.isolate(number),
            Command::Heal => self.net.heal(),
            Command::SaveState => self.saved = Some(self.net.clone()),
            Command::RestoreState => {
                self.net = self.saved.clone().ok_or("there is no moment to return to")?
            }
            Command::Settle(leader) => {
                self.quiet = true;
                let result = self.settle(leader);
                self.quiet = false;
                return result;
            }
        }
        self.record_effects();
        if let Some(picture) = &mut self.picture {
            picture.messages(&self.transmissions);
        }
        self.transmissions.clear();
        Ok(())
    }

    fn ensure_exists(&self, number: u64) -> Result<(), String> {
        let known = self.net.numbers().contains(&number);
        known.then_some(()).ok_or_else(|| format!("there is no node {number}"))
    }

    fn ensure_up(&self, number: u64) -> Result<(), String> {
        self.ensure_exists(number)?;
        let up = !self.net.is_down(number);
        up.then_some(()).ok_or_else(|| format!("node {number} is down"))
    }

    fn limit_to_one_entry_per_message(&mut self) {
        for number in self.net.numbers() {
            self.net.node(number).restarts_with(Options { max_message_bytes: 1, ..options() });
        }
    }

    fn run_action(&mut self, number: u64, action: NodeAction) -> Result<(), String> {
        let node = self.net.node(number);
        let is_leader = node.role() == RoleName::Leader;
        match action {
            // Only a leader sends heartbeats, and only a non-leader times out.
            NodeAction::TimesOut | NodeAction::Heartbeats
                if is_leader != (action == NodeAction::Heartbeats) =>
            {
                return Err(format!("node {number} is {}", node.role()));
            }
            NodeAction::TimesOut => node.times_out(),
            NodeAction::Heartbeats => node.heartbeats(),
            NodeAction::Proposes(commands) => {
                let commands: Vec<&str> = commands.iter().map(String::as_str).collect();
                if let Err(error) = node.proposes_all(&commands) {
                    self.lines.push(show::refusal(number, &error));
                }
            }
            NodeAction::IsAskedToRead => {
                node.is_asked_to_read();
            }
            NodeAction::Transfers(to) => {
                self.lines.push(match node.transfers_to(to) {
                    Ok(to) => format!("node {number} transfers leadership to node {}", to.get()),
                    Err(error) => show::refusal(number, &error),
                });
            }
            NodeAction::ChangesMembers(changes) => {
                if let Err(error) = node.changes_members(&changes) {
                    self.lines.push(show::refusal(number, &error));
                }
            }
            NodeAction::TakesSnapshot => node.takes_snapshot(),
            NodeAction::SendsSnapshot(to) => drop(self.net.transfer_snapshot(number, to)),
            NodeAction::DiskStalls => node.disk_stalls(),
            NodeAction::DiskCompletesWrite => node.disk_completes_one(),
            NodeAction::DiskRecovers => node.disk_recovers(),
            NodeAction::CorruptEntry(index) => {
                let corrupted = node.disk.log.damage(raft_core::LogIndex(index));
                return corrupted.then_some(()).ok_or_else(|| format!("entry {index} is not on its disk"));
            }
        }
        Ok(())
    }

    fn deliver(&mut self, from: u64, to: u64, only_first: bool) -> Result<(), String> {
        self.ensure_up(to)?;
        for message in self.take(from, to, only_first, true)? {
            self.net.node(to).receives(from, message);
            self.record_effects();
        }
        Ok(())
    }

    /// Removes the messages in transit from one node to another. Fails if there are no such messages.
    fn take(&mut self, from: u64, to: u64, only_first: bool, arrives: bool) -> Result<Vec<Message>, String> {
        self.ensure_exists(from)?;
        let mut messages = self.net.node(from).sent_to(to);
        if messages.is_empty() {
            return Err(format!("node {from} has nothing to say to node {to}"));
        }
        if only_first {
            let rest = messages.split_off(1);
            self.net.node(from).requeue(rest.into_iter().map(|message| (to, message)).collect());
        }
        if !self.quiet {
            if self.transmissions.is_empty() {
                self.draw_nodes();
            }
            self.transmissions.push(Transmission { from, to, messages: messages.clone(), arrives });
        }
        Ok(messages)
    }

    fn deliver_everything(&mut self) {
        while self.net.deliver_one() {
            self.record_effects();
        }
    }

    fn settle(&mut self, leader: u64) -> Result<(), String> {
        self.ensure_up(leader)?;
        self.deliver_everything();
        for _ in 0..MAX_HEARTBEATS {
            let before = self.node_states();
            self.net.time_passes(HEARTBEAT);
            if self.net.node(leader).role() != RoleName::Leader {
                return Ok(());
            }
            self.net.node(leader).heartbeats();
            self.deliver_everything();
            if self.node_states() == before {
                return Ok(());
            }
        }
        Err("it never settles".to_owned())
    }

    fn node_states(&mut self) -> Vec<(String, String)> {
        self.net.numbers().map(|number| show::node_state(self.net.node(number))).collect()
    }

    /// Adds the new effects of all nodes to the output. Equal messages to several receivers become one line.
    fn record_effects(&mut self) {
        for number in self.net.numbers() {
            let effects = self.net.node(number).effects();
            let lines = self.describe(number, &effects);
            self.lines.extend(lines);
        }
    }

    fn describe(&self, number: u64, effects: &[Effect]) -> Vec<String> {
        let mut lines: Vec<String> = Vec::new();
        let mut sent: Vec<(String, Vec<u64>, usize)> = Vec::new();
        for effect in effects {
            if let Some(line) = show::node_effect(number, effect) {
                lines.push(line);
            }
            let Some((to, text)) = show::message(effect).filter(|_| !self.quiet) else { continue };
            match sent.iter_mut().find(|(earlier, ..)| *earlier == text) {
                Some((_, receivers, _)) => receivers.push(to),
                None => {
                    sent.push((text, vec![to], lines.len()));
                    lines.push(String::new());
                }
            }
        }
        for (text, receivers, line) in sent {
            let receivers: Vec<_> = receivers.iter().map(u64::to_string).collect();
            lines[line] = format!("{number} → {} {text}", receivers.join(", "));
        }
        lines
    }
}
