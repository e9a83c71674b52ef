//! Connects `--preferred-leader` to the node's peer protocol, divergence check and memory control.

use bytes::Bytes;

use crate::node::preference::{LeadRequest, Obstacle, Preference};
use crate::service::Service;
use crate::service::peers::PeerRequest;
use crate::service::reply::ServiceResponse;
use crate::store::Store;

impl Service {
    pub(crate) async fn seek_leadership(&self) {
        self.preference().run(self.parts.files.clone(), || self.obstacle_to_leading()).await;
    }

    async fn obstacle_to_leading(&self) -> Option<Obstacle> {
        if self.has_difference() {
            return Some(Obstacle::Diverged);
        }
        self.lacks_memory_to_lead().await.then_some(Obstacle::Memory)
    }

    pub(in crate::service) async fn serve_lead_request(&self, request: LeadRequest) -> ServiceResponse {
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
