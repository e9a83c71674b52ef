//! Connects `--preferred-leader` to the node's peer protocol, divergence check and memory control.

use bytes::Bytes;

use super::Service;
use super::peers::PeerRequest;
use super::reply::ServiceResponse;
use crate::node::preference::{LeadRequest, Obstacle, Preference};
use crate::store::Store;

impl Service {
    pub(crate) async fn seek_leadership(&self) {
        let memory = &self.parts.memory;
        let local_obstacle = || {
            if self.has_difference() {
                Some(Obstacle::Diverged)
            } else if memory.is_under_pressure() || memory.is_at_ceiling() || memory.is_too_small() {
                Some(Obstacle::Memory)
            } else {
                None
            }
        };
        self.preference().run(self.parts.files.clone(), local_obstacle).await;
    }

    pub(super) async fn serve_lead_request(&self, request: LeadRequest) -> ServiceResponse {
        self.response_with(&self.preference().respond(request, self.has_difference()).await)
    }

    fn preference(&self) -> Preference<'_, Store> {
        Preference {
            is_preferred: self.parts.profile.is_preferred_leader,
            node: &self.parts.node,
            forwarder: &self.parts.forwarder,
            encode: |request| PeerRequest::Lead(request).encode(Bytes::new()),
        }
    }
}
