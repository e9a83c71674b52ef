//! Emits the etcd log lines that scripts and test harnesses wait for. Their text and fields must match etcd's.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::config::port_zero::{Socket, resolve_url};
use crate::node::bootstrap::GREETING_TIMEOUT;
use crate::service::Service;

/// How often to check whether the members' addresses now belong to another cluster.
const MISMATCH_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Logs the peer and metrics sockets, which are served even before the node joins a cluster.
pub(super) fn log_listening(sockets: &[Socket]) {
    for socket in sockets {
        match socket.port {
            "peer" => tracing::info!(address = %address(socket), "serving peer traffic"),
            "metrics" => {
                tracing::info!(address = %resolve_url(sockets, socket.port, &socket.url), "serving metrics")
            }
            _ => {}
        }
    }
}

/// Waits until the node has caught up with a leader, then logs etcd's readiness lines.
///
/// Bitnami's startup script starts a node and reads its log to learn whether the node is still a cluster member. If it
/// is not, the script deletes the node's data. The lines that the script matches must therefore be logged only when the
/// answer is certain. `service::members` and `service::removal` each log one such line too.
pub(super) async fn log_when_ready(service: &Arc<Service>, sockets: &[Socket]) {
    tokio::select! {
        _ = service.health().wait_for(|condition| condition.has_caught_up) => {}
        never = report_mismatch(service) => never,
    }
    log_ready(sockets);
}

/// Periodically logs a warning if nodes of another cluster answer at half or more of the member addresses, and no peer
/// of this cluster answers. This cluster then cannot form a quorum.
async fn report_mismatch(service: &Arc<Service>) -> ! {
    loop {
        sleep(MISMATCH_CHECK_INTERVAL).await;
        let mut greetings = JoinSet::new();
        let addresses = peer_addresses(service);
        let members = addresses.len() + 1;
        for address in addresses {
            let service = Arc::clone(service);
            greetings.spawn(async move {
                let connector = &*service.parts().connector;
                let greeting = raft_net::greet(connector, &address, service.local(), GREETING_TIMEOUT).await;
                greeting.ok()?.hello.body.cluster_id
            });
        }
        let cluster_ids: Vec<_> = greetings.join_all().await.into_iter().flatten().collect();
        let Some((local, other)) = service.cluster_id().zip(cluster_ids.first()) else { continue };
        if !cluster_ids.contains(&local) && 2 * cluster_ids.len() >= members {
            tracing::warn!(
                error = "cluster ID mismatch",
                "this node has the data of cluster {local}, but the nodes at its peers' addresses belong to cluster \
                 {other}. To join them, {}",
                service.parts().profile.remedies().replace
            );
        }
    }
}

fn peer_addresses(service: &Service) -> Vec<String> {
    let configuration = service.observe().borrow().configuration.clone();
    let members = configuration.iter().flat_map(|all| all.members());
    let others = members.filter(|member| member.id != service.local().node_id);
    others.map(|member| member.peer_address.clone()).collect()
}

fn log_ready(sockets: &[Socket]) {
    tracing::info!("ready to serve client requests");
    for socket in sockets.iter().filter(|socket| socket.port == "client") {
        let manner = match socket.url.is_encrypted() {
            true => "securely",
            false => "insecurely; this is strongly discouraged!",
        };
        tracing::info!(traffic = "grpc+http", address = %address(socket), "serving client traffic {manner}");
    }
}

fn address(socket: &Socket) -> String {
    let path = || socket.url.address().socket_path().unwrap_or_default().to_owned();
    socket.local.map_or_else(path, |local| local.to_string())
}
