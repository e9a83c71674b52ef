//! Checks that a node sends nothing for a call that has ended.
//!
//! A call's value identifies it in the traffic between the nodes and in their logs.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::{Ledger, require};
use crate::simulation::whole_node::machine::TICK;

/// The running time within which a node notices the end of a call. It exceeds the network's latency.
const NOTICE_TIME: Duration = Duration::from_millis(60);

const VALUE_PREFIX: &str = "call ";

/// Identifies a recorded call.
#[derive(Clone, Copy, Debug)]
pub(in crate::simulation::whole_node) struct CallNumber(usize);

pub(super) struct Call {
    node: usize,
    value: Bytes,
    /// How long the node has run since the client saw the call end.
    ended_for: Option<Duration>,
    /// The nodes that have written the value to their logs.
    logged_by: BTreeSet<usize>,
}

impl Call {
    fn is_over(&self) -> bool {
        self.ended_for > Some(NOTICE_TIME)
    }
}

fn contains(bytes: &[u8], value: &[u8]) -> bool {
    bytes.windows(value.len()).any(|window| window == value)
}

impl Ledger {
    /// Records a call to `node`. Returns a unique value, which the call may write.
    pub(in crate::simulation::whole_node) fn begin_call(&mut self, node: usize) -> (CallNumber, Bytes) {
        let number = self.calls.len();
        let value = Bytes::from(format!("{VALUE_PREFIX}{number};"));
        self.calls.push(Call { node, value: value.clone(), ended_for: None, logged_by: BTreeSet::new() });
        (CallNumber(number), value)
    }

    pub(in crate::simulation::whole_node) fn end_call(&mut self, call: CallNumber) {
        self.calls[call.0].ended_for = Some(Duration::ZERO);
    }

    /// Whether the call's node has noticed its end.
    pub(in crate::simulation::whole_node) fn is_over(&self, call: CallNumber) -> bool {
        self.calls[call.0].is_over()
    }

    /// Whether `node` has noticed the end of all its calls.
    pub(in crate::simulation::whole_node) fn has_no_calls(&self, node: usize) -> bool {
        self.calls.iter().all(|call| call.node != node || call.is_over())
    }

    /// Records that `node` has run for a tick, or was down.
    pub(in crate::simulation::whole_node) fn age_calls(&mut self, node: usize) {
        let calls = self.calls.iter_mut().filter(|call| call.node == node);
        calls.filter_map(|call| call.ended_for.as_mut()).for_each(|ended_for| *ended_for += TICK);
    }

    /// Records an entry that `node` has written to its log. The first node to do so has proposed it.
    pub(in crate::simulation::whole_node) fn check_logged(&mut self, node: usize, payload: &[u8]) {
        let Some(number) = self.calls.iter().position(|call| contains(payload, &call.value)) else { return };
        let call = &self.calls[number];
        let is_late = call.node == node && call.logged_by.is_empty() && call.is_over();
        require!(self, !is_late, "EndedCall", "node {node} proposed call {number} after its end");
        self.calls[number].logged_by.insert(node);
    }

    /// Checks bytes that `node` has sent to a peer. It may pass on whatever its log or its snapshot contains.
    pub(in crate::simulation::whole_node) fn check_sent(&self, node: usize, bytes: &[u8]) {
        if !contains(bytes, VALUE_PREFIX.as_bytes()) {
            return;
        }
        for (number, call) in self.calls.iter().enumerate() {
            let is_late = call.node == node
                && call.is_over()
                && !call.logged_by.contains(&node)
                && contains(bytes, &call.value)
                && !self.used_values.contains(&call.value);
            require!(self, !is_late, "EndedCall", "node {node} sent call {number} after its end");
        }
    }
}
