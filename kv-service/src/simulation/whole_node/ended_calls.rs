//! Observes the nodes in the scenarios whose clients abandon calls: what they send and log, and what they still hold.

use std::time::Duration;

use raft_core::RoleName;

use super::ledger::require;
use super::machine::TICK;
use super::network::NODES;
use super::world::World;

/// A deposed leader learns or gives up the outcomes of its entries within this time. Until then they keep their permits.
const STEP_DOWN_TIME: Duration = Duration::from_secs(1);

/// How long each node has run since it last led.
#[derive(Default)]
pub(super) struct EndedCalls([Duration; NODES]);

impl World {
    /// Checks the last tick.
    pub(super) fn check_ended_calls(&mut self) {
        let Some(EndedCalls(has_followed_for)) = &mut self.ended_calls else { return };
        let mut ledger = self.ledger.borrow_mut();
        for (number, node) in self.nodes.iter().enumerate() {
            for block in node.take_logged() {
                block.entries().for_each(|entry| ledger.check_logged(number, entry.payload));
            }
        }
        for (number, bytes) in self.network.take_peer_traffic() {
            ledger.check_sent(number, &bytes);
        }
        for (number, node) in self.nodes.iter().enumerate().filter(|(_, node)| !node.is_paused) {
            ledger.age_calls(number);
            let leads = node.handle().is_some_and(|node| node.observe().borrow().role == RoleName::Leader);
            has_followed_for[number] = if leads { Duration::ZERO } else { has_followed_for[number] + TICK };
            if has_followed_for[number] > STEP_DOWN_TIME && ledger.has_no_calls(number) {
                require!(ledger, !node.holds_resources(), "PermitsReturn", "node {number} has no call");
            }
        }
    }

    /// Whether the permits and the memory of all calls have returned, on the leader too.
    pub(super) fn holds_no_resources(&self) -> bool {
        !self.nodes.iter().any(|node| node.holds_resources())
    }
}
