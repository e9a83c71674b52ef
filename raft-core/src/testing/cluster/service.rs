//! Runs an application's [`Service`] inside a simulated node.

use std::collections::BTreeMap;

use super::application::{Request, Service, View};
use super::node::{NodeInput, NodeRequest};
use super::{Cluster, Command, Rule, Violation};
use crate::raft::RoleName;
use crate::raft::input::Ticket;
use crate::raft::message::ReadProof;
use crate::testing::rules::name;

pub(super) struct ServiceState {
    service: Box<dyn Service>,
    unsubmitted: Vec<Request>,
    /// Maps each pending request's ticket to the id that the service assigned.
    pending: BTreeMap<Ticket, u64>,
    /// The id of each completed request, and whether it succeeded.
    completed: Vec<(u64, bool)>,
}

impl ServiceState {
    pub(super) const fn new(service: Box<dyn Service>) -> Self {
        Self { service, unsubmitted: Vec::new(), pending: BTreeMap::new(), completed: Vec::new() }
    }
}

impl Cluster {
    fn service_state(&mut self, node: usize) -> Option<&mut ServiceState> {
        self.nodes[node].running.as_mut()?.serving.as_mut()
    }

    /// Encodes a command for the application, if the node runs one.
    pub(super) fn encode(&mut self, node: usize, command: Command) -> Option<Vec<u8>> {
        let (view, first) =
            (self.view(node)?, self.checker.apply_history().first_command_index(command.client));
        Some(self.service_state(node)?.service.encode(view, command, first))
    }

    /// Reports a request's outcome to the node's service. Returns `false` if the request came from a simulated client
    /// instead of the service.
    pub(super) fn notify_service(&mut self, node: usize, ticket: Ticket, successful: bool) -> bool {
        let Some(service_state) = self.service_state(node) else { return false };
        let request_id = service_state.pending.remove(&ticket);
        service_state.completed.extend(request_id.map(|request_id| (request_id, successful)));
        request_id.is_some()
    }

    /// The state of a node as its service sees it. `None` if the node is down.
    fn view(&self, node: usize) -> Option<View> {
        let (now, raft) = (self.nodes[node].clock.read(self.now), self.nodes[node].raft()?);
        let term = raft.hard_state().current_term;
        let leads = raft.role() == RoleName::Leader && raft.term_at(raft.commit_index()) == Some(term);
        Some(View { true_time: self.now, now, term, leads })
    }

    pub(super) fn submit_requests(&mut self, node: usize) {
        let unsubmitted =
            self.service_state(node).map(|service_state| std::mem::take(&mut service_state.unsubmitted));
        for request in unsubmitted.unwrap_or_default() {
            let ticket = self.next_ticket();
            let (request_id, node_request) = match request {
                Request::Propose(request_id, command) => (request_id, NodeRequest::Propose(command)),
                Request::Read(request_id) => {
                    self.checker.record_read_start(ticket);
                    (request_id, NodeRequest::Read(ReadProof::Quorum))
                }
            };
            if let Some(service_state) = self.service_state(node) {
                service_state.pending.insert(ticket, request_id);
            }
            self.feed_input(node, NodeInput::Request(ticket, node_request));
        }
    }

    pub(super) fn step_service(&mut self, node: usize) -> Result<(), Violation> {
        let Some(view) = self.view(node) else { return Ok(()) };
        let id = self.nodes[node].id;
        let Some(service_state) = self.service_state(node) else { return Ok(()) };
        let completed = std::mem::take(&mut service_state.completed);
        let stepped = service_state.service.step(view, completed, &mut service_state.unsubmitted);
        stepped.map_err(|message| Violation::new(Rule::Application, format!("{}: {message}", name(id))))
    }

    /// Whether any member's service still has requests of its own to send.
    pub(in crate::testing) fn has_busy_service(&self) -> bool {
        let running = |index: usize| self.nodes[index].running.as_ref()?.serving.as_ref();
        self.members().into_iter().filter_map(running).any(|service_state| !service_state.service.is_idle())
    }
}
