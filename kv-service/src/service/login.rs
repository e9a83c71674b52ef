//! Logs clients in, checks whether a user may send a request, and changes the users and roles.
//!
//! The service refuses a request early if its client has not logged in. The store checks the
//! permissions for keys, because only the store knows the users and roles at each log entry.

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kv_client::command::{
    AccessChange, AccessError, Command, MAX_PASSWORD_BYTES, Outcome, PasswordHash, Secret, UserId,
};
use kv_client::protocol::{Answer, Body, Credentials, Reason, Refusal, encode_head};
use raft_core::node::Consistency;
use ring::{hmac, pbkdf2};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::reply::Reply;
use super::{Caller, Service};
use crate::store::token::{token, user_of};
use crate::store::{Access, SharedAccess};

/// The number of PBKDF2 iterations for the hash of a password. One login takes some tenths of a second.
const ITERATIONS: u32 = 600_000;

/// A hash that belongs to no password.
const NO_PASSWORD: PasswordHash = PasswordHash { iterations: ITERATIONS, salt: [0; 16], hash: [0; 32] };

/// The maximum number of clients that may queue for a password check.
const MOST_WAITING: usize = 32;

/// The maximum number of remembered logins.
const MOST_LOGINS: usize = 10_000;

/// How long a request waits for a newly started node to catch up with the current users and roles.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The time between two checks whether the users and roles have changed.
const CHECK: Duration = Duration::from_millis(100);

/// The minimum time between two snapshots that save the users and roles.
const SAVE_PAUSE: Duration = Duration::from_secs(5);

/// A cache of checked passwords, so that a client that reconnects does not cause another slow PBKDF2 run.
#[derive(Debug)]
pub(super) struct Logins {
    right: Checked,
    /// The failed logins. They are cached so that clients that keep sending an old password do not
    /// fill the queue for password checks.
    wrong: Checked,
    /// Allows one calculation of a password's hash at a time, so that wrong passwords cannot
    /// overload the node.
    turn: Arc<Semaphore>,
    waiting: Semaphore,
    /// Whether this node has applied all entries that were committed before its start. Until then, it
    /// may not know that the cluster has users.
    is_up_to_date: AtomicBool,
}

/// A cache key: the user's id, and a hash of the name and password. A password change gives the
/// user a new id, so old cache entries no longer match.
type Login = (UserId, [u8; 32]);

/// A bounded set of logins. A panic never leaves the set invalid, so a poisoned lock is safe to use.
#[derive(Debug, Default)]
struct Checked(Mutex<HashSet<Login>>);

impl Default for Logins {
    fn default() -> Self {
        Self {
            right: Checked::default(),
            wrong: Checked::default(),
            turn: Arc::new(Semaphore::new(1)),
            waiting: Semaphore::new(MOST_WAITING),
            is_up_to_date: AtomicBool::new(false),
        }
    }
}

impl Service {
    /// The users and roles after the last entry that this node has applied.
    pub(crate) fn access(&self) -> Arc<Access> {
        self.parts.shared.access.get()
    }

    /// Whether this node has applied enough entries since its start to know if access control is enabled.
    pub(crate) fn knows_access(&self) -> bool {
        self.logins.is_up_to_date.load(Ordering::Relaxed)
            || (self.access().is_enabled() && !self.state_is_lost())
    }

    /// Like [`access`](Self::access), but a newly started node first applies the entries that were committed
    /// before it started.
    ///
    /// # Errors
    /// No node leads, or this node does not apply these entries within [`CATCH_UP_TIMEOUT`].
    pub(crate) async fn sure_access(&self) -> Result<Arc<Access>, Refusal> {
        if !self.knows_access() {
            let late = |_elapsed| Refusal::NotApplied(Reason::DeadlinePassed);
            timeout(CATCH_UP_TIMEOUT, self.catch_up()).await.map_err(late)??;
        }
        Ok(self.access())
    }

    /// Takes a snapshot after the users and roles have changed. After a restart, a node serves
    /// serializable reads from its snapshot until it has a leader. Without this task, the node would check these
    /// reads against outdated permissions, or not at all. Returns when the node has stopped.
    pub(crate) async fn run_access_saving(&self) {
        let (node, mut was_enabled) = (&self.parts.node, self.access().is_enabled());
        loop {
            sleep(CHECK).await;
            let access = self.access();
            was_enabled |= access.is_enabled();
            if was_enabled {
                let Some(status) = node.status().await else { return };
                if status.raft.snapshot.index.0 < access.changed_at() {
                    node.trigger_snapshot().await;
                    sleep(SAVE_PAUSE).await;
                }
            }
        }
    }

    /// Whether a client with this user must log in before it can send other requests.
    pub(crate) fn needs_login(&self, user: UserId) -> bool {
        user == UserId::NONE && self.access().is_enabled()
    }

    async fn catch_up(&self) -> Result<(), Refusal> {
        let read = self.parts.node.read(Consistency::Linearizable, |_store| ()).await;
        read.map_err(|error| self.read_refusal(error))?;
        self.logins.is_up_to_date.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the user with these credentials. If access control is disabled, a client with wrong
    /// credentials gets [`UserId::NONE`] instead of an error.
    ///
    /// # Errors
    /// The credentials are wrong, or this node could not check whether a recent change has made them valid.
    pub(crate) async fn log_in(&self, credentials: &Credentials) -> Result<UserId, Refusal> {
        // If the node cannot catch up with the leader, it uses its own list of users, which may be
        // stale. So an operator can log in even while the cluster has no leader.
        let access = self.sure_access().await.unwrap_or_else(|_unsure| self.access());
        if let Some(user) = self.identify(&access, credentials).await? {
            return Ok(user);
        }
        // This node may not have applied the entry that adds the user. So it catches up and checks again.
        if access.is_enabled() {
            self.catch_up().await?;
        }
        let newer = self.access();
        let user = match newer.revision() == access.revision() {
            true => None,
            false => self.identify(&newer, credentials).await?,
        };
        match user {
            Some(user) => Ok(user),
            None if !newer.is_enabled() => Ok(UserId::NONE),
            None => Err(Refusal::Access(AccessError::WrongPassword)),
        }
    }

    /// Returns the user with these credentials, or `None` if they are wrong.
    ///
    /// # Errors
    /// [`Refusal::Busy`]: too many clients wait until their password is checked.
    async fn identify(&self, access: &Access, credentials: &Credentials) -> Result<Option<UserId>, Refusal> {
        let Some(key) = access.secret() else { return Ok(None) };
        let (name, password) = match credentials {
            Credentials::Token(Secret(token)) => return Ok(user_of(access, token)),
            Credentials::Password { password, .. } if password.0.len() > MAX_PASSWORD_BYTES => {
                return Ok(None);
            }
            Credentials::Password { user, password } => (user, password),
        };
        let (user, hash) = hash_of(access, name);
        let login = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &encode_head(&(name, password)));
        let login = (user, login.as_ref().try_into().expect("SHA-256 has 32 bytes"));
        if let Some(is_right) = self.logins.is_right(&login) {
            return Ok(is_right.then_some(user));
        }
        let _waiting = self.logins.waiting.try_acquire().map_err(|_all_taken| Refusal::Busy)?;
        let turn = Arc::clone(&self.logins.turn).acquire_owned().await;
        // Checks the cache again, because another client may have sent the same login during the wait.
        if let Some(is_right) = self.logins.is_right(&login) {
            return Ok(is_right.then_some(user));
        }
        let (hash, password) = (hash.clone(), password.clone());
        // The closure owns the permit `turn`, because it keeps running even if the client cancels the call.
        let verified = tokio::task::spawn_blocking(move || (verify(&hash, &password), turn)).await;
        let (is_right, _turn) = verified.map_err(|_stopping| Refusal::Busy)?;
        let checked = if is_right { &self.logins.right } else { &self.logins.wrong };
        checked.insert(login);
        Ok(is_right.then_some(user))
    }

    /// Refuses a request if it is already certain that the user may not send it. Permissions for
    /// keys are not checked here, because the store checks them later.
    pub(super) fn admit(&self, user: UserId, body: &Body) -> Result<(), AccessError> {
        let access = self.access();
        if !access.is_enabled() {
            return Ok(());
        }
        match body {
            Body::ChangeMembers { .. }
            | Body::MoveLeader { .. }
            | Body::ChangeAccess(_)
            | Body::Hash { .. } => access.rights(user)?.everything(),
            // The store checks these requests later. A check here could wrongly refuse a new user
            // whose log entry this node has not applied yet.
            Body::Write { .. } | Body::Read { .. } | Body::Watch(_) | Body::Lease { .. }
                if user != UserId::NONE =>
            {
                Ok(())
            }
            _ => access.rights(user).map(drop),
        }
    }

    /// Changes the users and roles. Calculates the hash of a password first, because the log must
    /// not contain the password itself.
    pub(super) fn change_access(self: &Arc<Self>, change: AccessChange, user: UserId, reply: Reply) {
        let service = Arc::clone(self);
        tokio::spawn(async move {
            let hashed = tokio::task::spawn_blocking(|| change.map_password(|password| hash(&password)));
            let Ok(change) = hashed.await else { return reply.send(service.refused(Refusal::Busy)) };
            let command =
                Command::ChangeAccess { secret: Box::new(rand::random()), change: Box::new(change) };
            let mut body = Vec::new();
            command.encode(&mut body).expect("names and keys are within their limits");
            service
                .write(None, Caller { user, ..Caller::default() }, body.into(), super::Share::none(), reply)
                .await;
        });
    }

    /// Answers with the users and roles that the user may see.
    pub(super) fn show_access(self: &Arc<Self>, user: UserId, reply: Reply) {
        let service = Arc::clone(self);
        tokio::spawn(async move {
            let list =
                service.parts.node.read(Consistency::Linearizable, move |store| store.access().list(user));
            let answered = match list.await {
                Ok(Ok(list)) => service.answered(Ok(Answer::Access), encode_head(&list).into()),
                Ok(Err(error)) => service.refused(Refusal::Access(error)),
                Err(error) => service.refused(service.read_refusal(error)),
            };
            reply.send(answered);
        });
    }

    /// Converts the outcome of a command to an answer, or to a refusal if it is an error of access control.
    pub(super) const fn access_refusal(outcome: Outcome) -> Result<Answer, Refusal> {
        match outcome {
            Outcome::Access(error) => Err(Refusal::Access(error)),
            other => Ok(Answer::Applied(other)),
        }
    }
}

impl Logins {
    /// Returns the cached result of a password check, or `None` if this login is not in the cache.
    fn is_right(&self, login: &Login) -> Option<bool> {
        let is_right = self.right.contains(login);
        (is_right || self.wrong.contains(login)).then_some(is_right)
    }
}

impl Checked {
    fn contains(&self, login: &Login) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(login)
    }

    fn insert(&self, login: Login) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MOST_LOGINS {
            known.clear();
        }
        known.insert(login);
    }
}

/// The credentials with which this node connects to the client port of an old node, or `None` if the cluster never had users.
pub(super) fn own_credentials(access: &SharedAccess) -> Option<Credentials> {
    token(&access.get(), UserId::CLUSTER).map(Credentials::Token)
}

fn verify(PasswordHash { iterations, salt, hash }: &PasswordHash, Secret(password): &Secret) -> bool {
    let Some(iterations) = NonZeroU32::new(*iterations) else { return false };
    pbkdf2::verify(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, password.as_bytes(), hash).is_ok()
}

fn hash(Secret(password): &Secret) -> PasswordHash {
    let mut made = PasswordHash { iterations: ITERATIONS, salt: rand::random(), hash: [0; 32] };
    let iterations = NonZeroU32::new(ITERATIONS).expect("it is not 0");
    let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
    pbkdf2::derive(algorithm, iterations, &made.salt, password.as_bytes(), &mut made.hash);
    made
}

/// Returns the user with this name, and the hash to compare the password with. A name without a password gets a hash
/// too, so that the time of a refusal does not reveal which users exist.
fn hash_of<'a>(access: &'a Access, name: &str) -> (UserId, &'a PasswordHash) {
    match access.find(name) {
        Some((user, Some(hash))) => (user, hash),
        _ => (UserId::NONE, &NO_PASSWORD),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::access_with_user;

    #[test]
    fn a_name_without_a_password_needs_as_much_work_as_a_wrong_password() {
        let (access, password) = (access_with_user("ann").0, Secret(String::new()));
        for name in ["ann", "unknown"] {
            let (user, found) = hash_of(&access, name);
            assert_eq!((user, found.iterations), (UserId::NONE, hash(&password).iterations));
            assert!(!verify(found, &password));
        }
    }
}
