//! Authentication and RBAC: logs clients in, authorizes requests, and changes users and roles.
//!
//! The service rejects unauthenticated requests early. Key permissions are checked by the store, because only the store
//! knows the users and roles at each log entry.

mod certificates;
mod management;
mod password;
mod queue;
mod required;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use kv_client::command::{
    AccessChange, AccessError, MAX_PASSWORD_BYTES, Outcome, PasswordHash, Secret, UserId,
};
use kv_client::protocol::{Answer, Body, Credentials, Reason, Refusal, encode_head};
use parking_lot::Mutex;
use raft_core::error::ReadError;
use ring::hmac;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::limits::{
    ACCESS_CATCH_UP_TIMEOUT, ACCESS_CHECK_INTERVAL, ACCESS_SAVE_INTERVAL, FAILED_STEP_BACKOFF,
    LOGIN_WARNING_INTERVAL, MAX_CACHED_LOGINS,
};
use crate::node::poller::Poller;
use crate::service::Service;
use crate::store::token::user_of;
use crate::store::{Access, VERSION_3};
use password::{ExpectedHash, hash, lookup_hash, verify};
use queue::{Client, Queue};

/// A cache of checked passwords, so that a client that reconnects does not cause another slow PBKDF2 run.
#[derive(Debug, Default)]
pub(in crate::service) struct Logins {
    valid: LoginCache,
    /// The failed logins. They are cached so that clients that keep sending an old password do not
    /// fill the queue for password checks.
    invalid: LoginCache,
    /// Serializes password hashing, so that a flood of wrong passwords cannot overload the node.
    queue: Queue,
    /// A second queue only for existing users, see [`Logins::check`].
    fast_queue: Queue,
    /// One lock per login being verified. Identical logins wait on it instead of occupying queue slots.
    running: Mutex<HashMap<Login, Weak<tokio::sync::Mutex<()>>>>,
    failures: Mutex<Failures>,
    /// Held while the leader proposes missing changes. A repeated `Enable` would log all clients out.
    proposing: tokio::sync::Mutex<()>,
}

/// Rate-limits the warnings about failed logins.
#[derive(Debug, Default)]
struct Failures {
    unreported: u64,
    reported_at: Option<Instant>,
}

impl Failures {
    /// Counts a failure. If a warning is due, returns the number of failures since the previous warning.
    fn add(&mut self, now: Instant) -> Option<u64> {
        self.unreported += 1;
        self.reported_at.is_none_or(|at| now >= at + LOGIN_WARNING_INTERVAL).then(|| {
            self.reported_at = Some(now);
            std::mem::take(&mut self.unreported)
        })
    }
}

/// A cache key: the user's id, and a hash of the name and password. A password change gives the
/// user a new id, so old cache entries no longer match.
type Login = (UserId, [u8; 32]);

/// A bounded set of logins.
#[derive(Clone, Debug, Default)]
struct LoginCache(Arc<Mutex<HashSet<Login>>>);

impl Service {
    /// The users and roles after the last entry that this node has applied.
    pub(crate) fn access(&self) -> Arc<Access> {
        self.parts.shared.access.get()
    }

    /// Whether this node has applied enough entries since its start to know if authentication is enabled.
    fn knows_auth_state(&self) -> bool {
        self.health().current().has_caught_up || (self.access().is_enabled() && !self.state_is_lost())
    }

    /// Like [`access`](Self::access), but a newly started node first applies the entries that were committed
    /// before it started.
    ///
    /// # Errors
    /// There is no leader, or this node does not catch up within [`ACCESS_CATCH_UP_TIMEOUT`].
    pub(crate) async fn confirmed_access(&self) -> Result<Arc<Access>, Refusal> {
        if !self.knows_auth_state() {
            self.catch_up_briefly().await?;
        }
        Ok(self.access())
    }

    /// Like [`catch_up`](Self::catch_up), but gives up after [`ACCESS_CATCH_UP_TIMEOUT`].
    pub(crate) async fn catch_up_briefly(&self) -> Result<(), Refusal> {
        let limit = self.parts.forwarder.extend_for_latency(ACCESS_CATCH_UP_TIMEOUT);
        timeout(limit, self.catch_up())
            .await
            .map_err(|_elapsed| Refusal::NotApplied(Reason::DeadlinePassed))?
    }

    /// Takes a snapshot whenever users or roles change. Returns when the node stops.
    ///
    /// Until it finds a leader, a restarted node enforces the rules in its `access` file. A full disk can keep that file
    /// from being written, and it can be corrupt. The snapshot is the second copy, which keeps a deleted user out then.
    pub(crate) async fn snapshot_on_access_changes(&self) {
        let (node, mut was_enabled) = (&self.parts.node, self.access().is_enabled());
        let mut poller = Poller::new(node);
        loop {
            poller.wait(ACCESS_CHECK_INTERVAL, false).await;
            let access = self.access();
            was_enabled |= access.is_enabled();
            if was_enabled {
                let Some(status) = node.status().await else { return };
                if status.raft.snapshot.index.0 < access.changed_at() {
                    node.trigger_snapshot().await;
                    sleep(ACCESS_SAVE_INTERVAL).await;
                }
            }
        }
    }

    /// Why nobody can log in at a node that has no users yet.
    pub(crate) fn login_obstacle(&self) -> Option<String> {
        let reason = self.parts.unavailable_reason.borrow().clone();
        reason
            .or_else(|| self.authentication_obstacle().map(str::to_owned))
            .filter(|_| self.access().awaits_secret())
    }

    /// Waits until a restored or migrated cluster has its token-signing secret.
    pub(crate) async fn wait_for_secret(&self, deadline: Instant) -> Result<(), Refusal> {
        let has_secret = self.parts.shared.access.wait_until(|access| !access.awaits_secret());
        timeout_at(deadline, has_secret).await.map_err(|_elapsed| Refusal::NotApplied(Reason::DeadlinePassed))
    }

    /// Converts etcd's `hashedPassword` field to the internal form of a new password.
    pub(crate) async fn hashed_password(&self, hashed: &str) -> Result<Secret, &'static str> {
        // A node that has just started may not know the cluster version yet.
        drop(self.confirmed_access().await);
        if self.cluster_version() < Some(VERSION_3) {
            return Err("a hashed password needs cluster version 3: upgrade all members");
        }
        password::from_hashed(hashed)
            .ok_or("hashedPassword is invalid (expected a bcrypt hash with a cost from 4 to 16, in Base64)")
    }

    /// Whether a client with this user must log in before it can send other requests.
    pub(crate) fn needs_login(&self, user: UserId) -> bool {
        user == UserId::NONE && self.access().is_enabled()
    }

    /// Waits until this node has applied all acknowledged writes, even if that takes an election.
    pub(in crate::service) async fn catch_up(&self) -> Result<(), Refusal> {
        let deadline = Instant::now() + self.request_timeout(0);
        while let Err(error) = self.parts.node.read_index().await {
            let is_election = matches!(error, ReadError::NotLeader { .. } | ReadError::Unconfirmed { .. });
            if !is_election || Instant::now() >= deadline || !self.wait_for_leader(deadline).await {
                return Err(self.read_refusal(error));
            }
            sleep(FAILED_STEP_BACKOFF).await;
        }
        self.health().update(|condition| condition.has_caught_up = true);
        Ok(())
    }

    /// Returns the user with these credentials. If authentication is disabled, a client with wrong credentials gets
    /// [`UserId::NONE`] instead of an error. `source` is the client's address.
    ///
    /// # Errors
    /// The credentials are wrong, or this node could not check whether a recent change has made them valid.
    pub(crate) async fn log_in(
        &self,
        credentials: &Credentials,
        source: Option<IpAddr>,
    ) -> Result<UserId, Refusal> {
        // If catching up fails, fall back to the local, possibly stale user list, so that an operator can log in even
        // while the cluster has no leader.
        drop(self.confirmed_access().await);
        let limit = self.parts.forwarder.extend_for_latency(ACCESS_CATCH_UP_TIMEOUT);
        self.wait_for_secret(Instant::now() + limit).await?;
        let access = self.access();
        if let Some(user) = self.identify(&access, credentials, source).await? {
            return Ok(user);
        }
        // The user may have been added by an entry that is not applied here yet, so catch up and check again.
        if access.is_enabled() {
            self.catch_up().await?;
        }
        let newer = self.access();
        let user = match newer.revision() == access.revision() {
            true => None,
            false => self.identify(&newer, credentials, source).await?,
        };
        match user {
            Some(user) => Ok(user),
            None if !newer.is_enabled() => Ok(UserId::NONE),
            None => {
                self.logins.report_failure(&newer, credentials, source);
                Err(Refusal::Access(AccessError::WrongPassword))
            }
        }
    }

    /// Returns the user with these credentials, or `None` if they are wrong.
    ///
    /// # Errors
    /// [`Refusal::Busy`]: the password verification queue is full.
    async fn identify(
        &self,
        access: &Access,
        credentials: &Credentials,
        source: Option<IpAddr>,
    ) -> Result<Option<UserId>, Refusal> {
        let Some(key) = access.secret() else { return Ok(None) };
        let (name, password) = match credentials {
            Credentials::Token(Secret(token)) => return Ok(user_of(access, token)),
            Credentials::Password { password, .. } if password.0.len() > MAX_PASSWORD_BYTES => {
                return Ok(None);
            }
            Credentials::Password { user, password } => (user, password),
        };
        let (user, hash) = lookup_hash(access, name);
        let login = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &encode_head(&(name, password)));
        let login = (user, login.as_ref().try_into().expect("SHA-256 has 32 bytes"));
        let is_valid = match self.logins.cached_result(&login) {
            Some(is_valid) => is_valid,
            None => self.logins.check(Client::new(source, name), login, &hash, password).await?,
        };
        Ok(is_valid.then_some(user))
    }

    /// Refuses a request if it is already certain that the user may not send it. Permissions for
    /// keys are not checked here, because the store checks them later.
    pub(in crate::service) fn admit(&self, user: UserId, body: &Body) -> Result<(), AccessError> {
        let access = self.access();
        if !access.is_enabled() {
            return Ok(());
        }
        match body {
            Body::ChangeMembers { .. }
            | Body::MoveLeader { .. }
            | Body::ChangeAccess(_)
            | Body::Certificates
            | Body::SignCertificate { .. }
            | Body::Hash { .. } => access.rights(user)?.everything(),
            // The store checks these requests later. A check here could wrongly refuse a new user
            // whose log entry this node has not applied yet.
            Body::Write { .. }
            | Body::Read { .. }
            | Body::RevisionAt { .. }
            | Body::Watch(_)
            | Body::Lease { .. }
                if user != UserId::NONE =>
            {
                Ok(())
            }
            _ => access.rights(user).map(drop),
        }
    }

    /// Converts the outcome of a command to a response, or to a refusal if it is an RBAC error.
    pub(in crate::service) const fn access_refusal(outcome: Outcome) -> Result<Answer, Refusal> {
        match outcome {
            Outcome::Access(error) => Err(Refusal::Access(error)),
            other => Ok(Answer::Applied(other)),
        }
    }
}

impl Logins {
    /// Verifies a password.
    ///
    /// An attacker who shares a real user's IP address can fill the main queue with unknown names. Existing users are
    /// therefore also checked in `fast_queue`, but that result is used only if the password is correct. Failures always
    /// come from the main queue, so they take the same time whether or not the user exists.
    async fn check(
        &self,
        client: Client,
        login: Login,
        hash: &ExpectedHash,
        password: &Secret,
    ) -> Result<bool, Refusal> {
        let _guard = self.lock_for(login).lock_owned().await;
        if let Some(is_valid) = self.cached_result(&login) {
            return Ok(is_valid);
        }
        if login.0 == UserId::NONE || !self.queue.delays_newcomer(client) {
            return self.check_in_main_queue(client, login, hash, password).await;
        }
        let (turn, valid, copies) =
            (self.fast_queue.join(client), self.valid.clone(), (hash.clone(), password.clone()));
        // Spawn a task, so that a success is cached for the client's retry even if the main queue rejects this attempt.
        let fast_check = tokio::spawn(async move {
            let turn = turn.await.ok()?;
            let check = move || {
                let _turn = turn;
                (valid.contains(&login) || verify(&copies.0, &copies.1)).then(|| valid.insert(login))
            };
            tokio::task::spawn_blocking(check).await.ok()?
        });
        tokio::select! {
            biased;
            result = self.check_in_main_queue(client, login, hash, password) => result,
            Ok(Some(())) = fast_check => Ok(true),
        }
    }

    fn lock_for(&self, login: Login) -> Arc<tokio::sync::Mutex<()>> {
        let mut running = self.running.lock();
        running.retain(|_, lock| lock.strong_count() > 0);
        if let Some(lock) = running.get(&login).and_then(Weak::upgrade) {
            return lock;
        }
        let lock = Arc::default();
        running.insert(login, Arc::downgrade(&lock));
        lock
    }

    async fn check_in_main_queue(
        &self,
        client: Client,
        login: Login,
        hash: &ExpectedHash,
        password: &Secret,
    ) -> Result<bool, Refusal> {
        let turn = self.queue.join(client).await.map_err(|_evicted| Refusal::Busy)?;
        // Check the cache again, because another client may have sent the same login during the wait.
        if let Some(is_valid) = self.cached_result(&login) {
            return Ok(is_valid);
        }
        let (hash, password, valid, invalid) =
            (hash.clone(), password.clone(), self.valid.clone(), self.invalid.clone());
        // The closure keeps running if the client cancels the call, so it must hold the queue turn and cache the result
        // itself.
        let check = move || {
            let (_turn, is_valid) = (turn, verify(&hash, &password));
            (if is_valid { valid } else { invalid }).insert(login);
            is_valid
        };
        tokio::task::spawn_blocking(check).await.map_err(|_stopping| Refusal::Busy)
    }

    /// Replaces the password in a change with its hash. Returns `None` if the hashing queue is full.
    async fn hash_password(
        &self,
        change: AccessChange,
        bcrypt_cost: Option<u8>,
    ) -> Option<AccessChange<PasswordHash>> {
        let turn = match change {
            AccessChange::AddUser { password: Some(_), .. } | AccessChange::SetPassword { .. } => {
                Some(self.queue.join(Client::ADMINISTRATOR).await.ok()?)
            }
            _ => None,
        };
        let hashed = tokio::task::spawn_blocking(move || {
            (change.map_password(|password| hash(&password, bcrypt_cost)), turn)
        });
        Some(hashed.await.ok()?.0)
    }

    fn report_failure(&self, access: &Access, credentials: &Credentials, source: Option<IpAddr>) {
        let due = self.failures.lock().add(Instant::now());
        let Some(failures) = due else { return };
        let user = match credentials {
            Credentials::Password { user, .. } if access.find(user).is_some() => user,
            // Never log an unknown name: it could be a password typed into the wrong field.
            Credentials::Password { .. } => "(unknown)",
            Credentials::Token(_) => "(token)",
        };
        tracing::warn!(?user, source = source.map(tracing::field::display), failures, "a login has failed");
    }

    /// Returns the cached result of a password check, or `None` if this login is not in the cache.
    fn cached_result(&self, login: &Login) -> Option<bool> {
        let is_valid = self.valid.contains(login);
        (is_valid || self.invalid.contains(login)).then_some(is_valid)
    }
}

impl LoginCache {
    fn contains(&self, login: &Login) -> bool {
        self.0.lock().contains(login)
    }

    fn insert(&self, login: Login) {
        let mut known = self.0.lock();
        if known.len() >= MAX_CACHED_LOGINS {
            known.clear();
        }
        known.insert(login);
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;
    use std::time::Duration;

    use futures_util::FutureExt;
    use ring::pbkdf2;

    use super::password::DUMMY_HASH;
    use super::*;
    use crate::store::testing::access_with_user;

    #[tokio::test]
    async fn only_a_valid_login_overtakes_guesses_with_unknown_names() {
        let (logins, mut hash) = (Logins::default(), PasswordHash { iterations: 1, ..DUMMY_HASH });
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, NonZeroU32::MIN, &hash.salt, b"right", &mut hash.hash);
        let hash = ExpectedHash { hash, decoy: None };
        let guesses: Vec<_> =
            (0..40).map(|name| logins.queue.join(Client::new(None, &name.to_string()))).collect();
        let [valid, invalid] = ["right", "wrong"].map(|text| Secret(text.to_owned()));
        let mut refused =
            Box::pin(logins.check(Client::new(None, "bob"), (UserId(1), [1; 32]), &hash, &invalid));
        assert!(refused.as_mut().now_or_never().is_none());
        let accepted = logins.check(Client::new(None, "ann"), (UserId(2), [2; 32]), &hash, &valid);
        assert_eq!(timeout(Duration::from_secs(60), accepted).await, Ok(Ok(true)));
        assert!(
            refused.as_mut().now_or_never().is_none(),
            "an early refusal would reveal that the user exists"
        );
        drop(guesses);
        assert_eq!(refused.await, Ok(false));
    }

    #[tokio::test]
    async fn identical_concurrent_logins_share_one_check() {
        let logins = Logins::default();
        let mut hash = PasswordHash { iterations: 1, ..DUMMY_HASH };
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, NonZeroU32::MIN, &hash.salt, b"right", &mut hash.hash);
        let hash = ExpectedHash { hash, decoy: None };
        let password = Secret("right".to_owned());
        let turn = logins.queue.join(Client::ADMINISTRATOR);
        let host = |number: u8| Client::new(Some([192, 0, 2, number].into()), "app");
        let checks =
            (0..200).map(|number| logins.check(host(number), (UserId::NONE, [1; 32]), &hash, &password));
        let mut checks: Vec<_> = checks.map(Box::pin).collect();
        assert!(checks.iter_mut().all(|check| check.as_mut().now_or_never().is_none()));
        drop(turn);
        for check in checks {
            assert_eq!(check.await, Ok(true));
        }
    }

    #[tokio::test]
    async fn only_changes_with_a_password_are_queued() {
        let logins = Logins::default();
        let _waiting: Vec<_> = (0..=crate::limits::MAX_WAITING_LOGINS)
            .map(|_| logins.queue.join(Client::ADMINISTRATOR))
            .collect();
        let change = AccessChange::SetPassword { name: "ann".to_owned(), password: Secret(String::new()) };
        assert!(logins.hash_password(change, None).await.is_none());
        assert!(logins.hash_password(AccessChange::Enable, None).await.is_some());
    }

    #[test]
    fn one_warning_counts_all_failures_since_the_last_one() {
        let (mut failures, now) = (Failures::default(), Instant::now());
        assert_eq!(
            [now, now, now, now + LOGIN_WARNING_INTERVAL].map(|at| failures.add(at)),
            [Some(1), None, None, Some(3)]
        );
    }

    #[test]
    #[ignore = "slow"]
    fn unknown_and_passwordless_users_cost_as_much_as_a_wrong_password() {
        let (access, password) = (access_with_user("ann").0, Secret(String::new()));
        for name in ["ann", "unknown"] {
            let (user, expected) = lookup_hash(&access, name);
            assert_eq!((user, expected.hash.iterations), (UserId::NONE, hash(&password, None).iterations));
            assert!(!verify(&expected, &password));
        }
    }
}
