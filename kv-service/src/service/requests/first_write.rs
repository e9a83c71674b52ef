//! Delays a restored cluster's first write until the cluster has recorded it (see `node::bootstrap::restore`).

use std::pin::pin;
use std::sync::Arc;

use kv_client::command::{Command, UserId};
use kv_client::protocol::{Body, Reason, Refusal};
use tokio::time::timeout_at;

use crate::service::request::margin_before;
use crate::service::{Reply, Request, Service};
use crate::store::Rights;
use crate::tasks::workers::spawn;

impl Service {
    pub(in crate::service) fn spawn_first_write(self: &Arc<Self>, request: Request, reply: Reply) {
        let service = Arc::clone(self);
        spawn(async move {
            // Give up just before the call ends, to tell the client that the write had no effect.
            let deadline = margin_before(request.context.deadline);
            let admission = timeout_at(deadline, service.admit_first_write(&request));
            let Some(admission) = reply.wait(pin!(admission)).await else { return };
            match admission.unwrap_or(Err(Refusal::NotApplied(Reason::DeadlinePassed))) {
                Ok(()) => service.execute(request, reply).await,
                Err(refusal) => reply.send(service.refused(refusal)),
            }
        });
    }

    /// A write that will be denied must not make the restore supersede the old cluster, so this checks it early.
    async fn admit_first_write(&self, request: &Request) -> Result<(), Refusal> {
        self.leader_term()?;
        self.catch_up().await?;
        let user = request.context.caller.user;
        let store = self.clone_store().await?;
        let permission = match (&request.body, Command::parse_wide(&request.command)) {
            (Body::Write { .. }, Ok(command)) => store.check_permission(user, &command),
            (Body::ChangePassword { .. }, _) => store.access().rights(user).map(drop),
            _ => store.access().rights(user).and_then(Rights::everything),
        };
        permission.map_err(Refusal::Access)?;
        self.parts.shared.restore.admit_write().await;
        Ok(())
    }

    /// Waits until a permitted membership change may be proposed. The members' own changes, such as reporting a version,
    /// decide nothing.
    pub(in crate::service) async fn admit_member_change(&self, user: UserId) {
        if user != UserId::CLUSTER {
            self.parts.shared.restore.admit_write().await;
        }
    }
}
