//! The commands that grow a restored or recovered node into a cluster again. They must work as printed, so they depend on
//! how the node gets its settings.

use std::fmt::Write;

use kv_client::internal::escape::{shell_operand, shell_option};
use raft_core::configuration::{Member, MemberRole};

/// How the operator has passed the settings of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Setup {
    /// `--config` with its path, quoted for a shell.
    pub(super) config: Option<String>,
    /// The flags that override the config file, each after a space.
    pub(super) overrides: String,
    /// Whether the file lists the machines, as that of `kvd init` does.
    pub(super) has_machines: bool,
}

impl Setup {
    /// The steps to start `first`, the only member, and to add `others`. Without others, the commands have placeholders.
    pub(crate) fn growth_steps(&self, first: &Member, others: &[&Member]) -> String {
        let mut text = match &self.config {
            Some(config) => format!("Start its service, or run:\n\n  kvd run {config}{}\n\n", self.overrides),
            None => "Start it with kvd run and the same settings. ".to_owned(),
        };
        text += "Then add the other nodes, one at a time: move the data aside, ";
        text += if self.has_machines {
            "start the node with its unchanged config file, and add it with the root.context from kvd init. If the data has a \
             root with another password, that password applies.\n"
        } else {
            "start the node with these options in place of its --join, and add it. (Without --join-existing, nodes that \
             list only each other would create a cluster of their own.) A service needs them in its config file. With TLS \
             or authentication, give kvctl its usual --context or certificates.\n"
        };
        let placeholder = Member {
            name: if self.has_machines { "HOST" } else { "NAME" }.to_owned(),
            peer_address: "HOST:PORT".to_owned(),
            client_address: "HOST:PORT".to_owned(),
            role: MemberRole::Voter,
            ..first.clone()
        };
        let placeholders = [&placeholder];
        for member in if others.is_empty() { &placeholders } else { others } {
            writeln!(text, "\n{}", self.commands(first, member)).expect("a String takes any text");
        }
        text
    }

    fn commands(
        &self,
        first: &Member,
        Member { name, peer_address, client_address, role, .. }: &Member,
    ) -> String {
        let learner = match role {
            MemberRole::Learner | MemberRole::Demoting | MemberRole::Leaving => " --learner",
            _ => "",
        };
        if self.has_machines {
            return format!("  kvctl --context root.context member add {}", shell_operand(name, learner));
        }
        let peer = shell_option("--peer", peer_address);
        let client = shell_option("--client", client_address);
        let settings = match &self.config {
            Some(config) => config.clone(),
            None => format!("{} --dir DIR {client} {peer}", shell_option("--name", name)),
        };
        format!(
            "  kvd run {settings} {} --join-existing\n  kvctl {} member add {}",
            shell_option("--join", &first.peer_address),
            shell_option("-e", &first.client_address),
            shell_operand(name, &format!(" {peer} {client}{learner}"))
        )
    }
}
