//! A fair queue that lets one client at a time hash a password.
//!
//! The next turn goes to the least recently served address and, within that address, to the least recently served
//! username. The order does not reveal whether a user exists.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64;

use crate::limits::{MAX_RECENT_LOGINS, MAX_WAITING_LOGINS};

/// A login's source address and hashed username.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Client {
    source: Source,
    name: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Unknown,
    V4(u32),
    /// The /64 prefix, because a single host can own every address in a /64.
    V6(u64),
    Administrator,
}

impl Client {
    /// The pseudo-client under which all password changes are queued.
    pub(super) const ADMINISTRATOR: Self = Self { source: Source::Administrator, name: 0 };

    pub(super) fn new(source: Option<IpAddr>, name: &str) -> Self {
        let source = match source.map(|address| address.to_canonical()) {
            None => Source::Unknown,
            Some(IpAddr::V4(address)) => Source::V4(address.to_bits()),
            Some(IpAddr::V6(address)) => Source::V6((address.to_bits() >> 64) as u64),
        };
        Self { source, name: xxh3_64(name.as_bytes()) }
    }
}

/// All clones share the same queue.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    is_busy: bool,
    /// The waiting clients, in the order of their arrival.
    waiting: Vec<(Client, oneshot::Sender<Turn>)>,
    /// Recently served clients, oldest first.
    served: VecDeque<Client>,
}

/// The right to hash a password. Dropping it starts the next turn.
#[derive(Debug)]
pub(super) struct Turn(Queue);

impl Queue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Queues the client. The receiver fails if the queue overflows while this client has the most entries.
    pub(super) fn join(&self, client: Client) -> oneshot::Receiver<Turn> {
        let ((sender, turn), mut state) = (oneshot::channel(), self.state());
        state.waiting.retain(|(_, sender)| !sender.is_closed());
        state.waiting.push((client, sender));
        if state.waiting.len() > MAX_WAITING_LOGINS {
            state.evict();
        }
        if !std::mem::replace(&mut state.is_busy, true) {
            drop(state);
            self.start_next();
        }
        turn
    }

    /// Whether `client` is a newcomer (neither queued nor recently served) and other clients are already waiting.
    pub(super) fn delays_newcomer(&self, client: Client) -> bool {
        let state = self.state();
        let mut known = state.waiting.iter().map(|(client, _)| client).chain(&state.served);
        !state.waiting.is_empty() && known.all(|known| *known != client)
    }

    fn start_next(&self) {
        let next = self.state().next();
        if let Some(sender) = next {
            // If the client has left, dropping its turn starts the next one.
            drop(sender.send(Turn(self.clone())));
        }
    }
}

impl State {
    fn next(&mut self) -> Option<oneshot::Sender<Turn>> {
        self.waiting.retain(|(_, sender)| !sender.is_closed());
        let last_turns = |at: &usize| {
            let Client { source, name } = self.waiting[*at].0;
            let served = || self.served.iter();
            (served().rposition(|past| past.source == source), served().rposition(|past| past.name == name))
        };
        let next = (0..self.waiting.len()).min_by_key(last_turns);
        self.is_busy = next.is_some();
        let (client, sender) = self.waiting.remove(next?);
        if self.served.len() == MAX_RECENT_LOGINS {
            self.served.pop_front();
        }
        self.served.push_back(client);
        Some(sender)
    }

    /// Drops the newest entry from the address with the most entries, preferring the most frequent username.
    fn evict(&mut self) {
        let (mut sources, mut names) = (BTreeMap::<_, usize>::new(), BTreeMap::<_, usize>::new());
        for (client, _) in &self.waiting {
            *sources.entry(client.source).or_default() += 1;
            *names.entry(client.name).or_default() += 1;
        }
        let counts = self.waiting.iter().map(|(client, _)| (sources[&client.source], names[&client.name]));
        if let Some((_, at)) = counts.zip(0..).max() {
            self.waiting.remove(at);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.start_next();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: &str, name: &str) -> Client {
        Client::new(Some(address.parse().unwrap()), name)
    }

    #[test]
    fn a_different_name_or_address_overtakes_a_flood_of_guesses() {
        let check = |guesser: fn(usize) -> Client, other: Client| {
            let queue = Queue::default();
            let running = queue.join(guesser(0)).try_recv().unwrap();
            let mut guesses: Vec<_> = (1..100).map(|number| queue.join(guesser(number))).collect();
            let mut turn = queue.join(other);
            guesses.extend((100..2 * MAX_WAITING_LOGINS).map(|number| queue.join(guesser(number))));
            assert!(turn.try_recv().is_err() && queue.state().waiting.len() == MAX_WAITING_LOGINS);
            drop(running);
            assert!(turn.try_recv().is_ok(), "{other:?}");
            drop(guesses);
            assert!(queue.join(other).try_recv().is_ok(), "clients that have left keep no turn");
        };
        check(|_| client("192.0.2.1", "root"), client("192.0.2.1", "ann"));
        check(|_| client("192.0.2.1", "root"), client("192.0.2.2", "root"));
        check(|_| client("::ffff:192.0.2.1", "root"), client("::ffff:192.0.2.2", "root"));
        check(|number| client("192.0.2.1", &number.to_string()), client("192.0.2.2", "ann"));
        check(
            |number| client(&format!("198.18.{}.{}", number / 256, number % 256), "root"),
            client("192.0.2.250", "ann"),
        );
        check(|number| client(&format!("2001:db8::{number}"), "root"), client("2001:db8:1::", "root"));
        check(|_| Client::ADMINISTRATOR, client("192.0.2.1", "ann"));
    }
}
