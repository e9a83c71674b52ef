//! Logs the lines of etcd for which scripts and test harnesses wait. Their texts and fields must stay those of etcd.

use crate::config::port_zero::{Socket, resolved};

/// Logs the sockets that answer before the node has a cluster.
pub(super) fn listening(sockets: &[Socket]) {
    for socket in sockets {
        match socket.port {
            "peer" => tracing::info!(address = %address(socket), "serving peer traffic"),
            "metrics" => {
                tracing::info!(address = %resolved(sockets, socket.port, &socket.url), "serving metrics")
            }
            _ => {}
        }
    }
}

/// Logs that the node has caught up with a leader, and the sockets for its clients.
pub(super) fn ready(sockets: &[Socket]) {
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
