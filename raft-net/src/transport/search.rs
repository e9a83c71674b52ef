//! Rediscovers members that are unreachable at all of their known addresses.
//!
//! The join list ([`Local::join`](crate::Local::join)) has addresses but no node ids, so this module probes each address
//! to learn which node runs there. Members can thus find each other without a leader, even if all have moved.

use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::transport::clone_probe::Responder;
use crate::transport::dialing::Attempt;
use crate::transport::handshake::Lane;
use crate::transport::handshake::exchange::Purpose;
use crate::transport::shared::Shared;

/// Searches until the future is dropped.
pub(super) async fn search(shared: Arc<Shared>) {
    let addresses = shared.state().directory.join_addresses();
    let searches = addresses.into_iter().map(|address| search_at(Arc::clone(&shared), address));
    searches.collect::<JoinSet<_>>().join_all().await;
}

async fn search_at(shared: Arc<Shared>, address: String) {
    let options = &shared.options;
    sleep(options.backoff.shortest).await;
    loop {
        if shared.state().may_find_peer_at(&address) {
            let hello = shared.hello(Lane::Greeting, None);
            let attempt =
                Attempt::new(&*shared.connector, &hello, Purpose::Lane, shared.dial_timeouts.clone());
            if let Ok(dialed) = attempt.dial(&address).await {
                let responder = Responder::from_dialed(&dialed);
                shared.record_discovered(&responder, &address).await;
            }
        }
        sleep(options.backoff.longest).await;
    }
}
