//! Rolling upgrades: reports the highest cluster version that this member allows.
//!
//! The Raft configuration stores the cluster version and the version that each member has reported. Once every member
//! has reported a higher version, the cluster version rises in the same log entry as the last report. The cluster
//! version never decreases, and a member whose binary does not support it is rejected.
//!
//! A member normally reports the newest version that its binary supports, so the last restart of a rolling upgrade
//! raises the cluster version. With `--upgrade-trial`, it reports the current cluster version instead. `kvctl upgrade
//! finish` then raises all member versions in one entry, after which the flag pins the new version.
//!
//! Invariant (raised on request): only [`MemberChange::Upgrade`] raises a member's version above the cluster version.
//! Otherwise adding a member, or publishing its URLs, could end an upgrade trial and make rollback impossible.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::command::UserId;
use kv_client::protocol::{Body, MemberChange, Refusal};
use raft_core::configuration::{self, Configuration, Member};
use raft_core::node::Observation;
use raft_core::types::NodeId;
use tokio::time::{Instant, sleep};

use crate::CLUSTER_VERSION;
use crate::limits::{MEMBER_CHANGE_BACKOFF, VERSION_REPORT_BACKOFF};
use crate::service::{Caller, Request, RequestContext, Service, Share};

/// Keeps this member's version in the configuration up to date until the node stops.
pub(crate) async fn run(service: Arc<Service>) {
    let (id, is_on_trial) = (service.local().node_id, service.parts.profile.upgrade_trial);
    let version_to_report = |observation: &Observation| {
        let members = observation
            .configuration
            .as_ref()
            .filter(|_| observation.leader.is_some() && observation.configuration_committed)?;
        let allowed = if is_on_trial { members.cluster_version() } else { CLUSTER_VERSION };
        (members.member(id)?.newest_version != allowed).then_some(allowed)
    };
    let (mut observed, mut backoff) = (service.observe(), MEMBER_CHANGE_BACKOFF);
    let stored = observed.borrow().configuration.as_ref().map(|members| members.cluster_version());
    if let Some(version) = stored.filter(|version| is_on_trial && *version < CLUSTER_VERSION) {
        tracing::warn!(
            "--upgrade-trial holds cluster version {version} so that you can still roll back: run kvctl upgrade \
             finish to complete the upgrade"
        );
    }
    while let Some(version) = observed
        .wait_for(|observation| version_to_report(observation).is_some())
        .await
        .ok()
        .and_then(|observation| version_to_report(&observation))
    {
        match report_version(&service, id, version).await {
            Ok(()) => {
                tracing::info!(version, is_on_trial, "reported the cluster version that this node allows")
            }
            Err(refusal) => tracing::debug!(%refusal, "cannot report this node's version yet; retrying"),
        }
        // Back off: all members of a new cluster report at once, but the leader accepts one change at a time.
        sleep(backoff).await;
        backoff = VERSION_REPORT_BACKOFF.min(2 * backoff);
    }
}

/// Asks the leader to record `newest_version` for a member.
pub(crate) async fn report_version(
    service: &Arc<Service>,
    id: NodeId,
    newest_version: u32,
) -> Result<(), Refusal> {
    let changes = vec![MemberChange::Upgrade { id: id.get(), newest_version }];
    // `force` skips the check that enough voters are reachable. That is safe: the voters stay the same.
    let body = Body::ChangeMembers { changes, force: true };
    let began = Instant::now();
    let context = RequestContext {
        started_at: began,
        deadline: began + service.request_timeout(0),
        caller: Caller { user: UserId::CLUSTER, forwards: true, ..Caller::default() },
        share: Share::none(),
    };
    let request = Request::new(body, Bytes::new(), context).expect("a membership change has no command");
    service.call(request, &service.peer_client, None, None).await.result.map(drop)
}

/// Caps the version in a change that adds or edits a member. Enforces invariant `raised on request`.
pub(in crate::service) fn cap_version(
    members: &Configuration,
    change: configuration::MemberChange,
) -> configuration::MemberChange {
    let configuration::MemberChange::Put(member) = change else { return change };
    let max_version =
        members.member(member.id).map_or(members.cluster_version(), |known| known.newest_version);
    configuration::MemberChange::Put(Member {
        newest_version: member.newest_version.min(max_version),
        ..member
    })
}
