//! Replays the entries of etcd's WAL that its database has not applied, with the same outcome as in etcd.
//!
//! etcd checks permissions and alarms at apply time, so its WAL also contains requests that it rejected. The takeover
//! stops if an entry's outcome cannot be determined.

mod auth;

use std::collections::BTreeSet;

use anyhow::{Result, anyhow};
use kv_client::command::{Command, LEASE_TTL_MS, Operation, Outcome, Transaction, UserId};
use kv_client::etcd::etcdserverpb::alarm_request::AlarmAction;
use kv_client::etcd::etcdserverpb::request_op::Request as Step;
use kv_client::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
};
use prost::Message;

use crate::backup::etcd::wal::Unapplied;
use crate::server::admitted_transaction;
use crate::store::Store;

/// etcd's maximum lease TTL.
const MAX_LEASE_SECONDS: i64 = 9_000_000_000;

/// The fields of etcd's `InternalRaftRequest` that a replay understands.
#[derive(Message)]
struct Request {
    #[prost(message, optional, tag = "100")]
    header: Option<Header>,
    #[prost(message, optional, tag = "4")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "5")]
    delete: Option<DeleteRangeRequest>,
    #[prost(message, optional, tag = "6")]
    transaction: Option<TxnRequest>,
    #[prost(message, optional, tag = "7")]
    compaction: Option<CompactionRequest>,
    #[prost(message, optional, tag = "8")]
    grant: Option<LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    revoke: Option<LeaseRevokeRequest>,
    #[prost(message, optional, tag = "10")]
    alarm: Option<AlarmRequest>,
}

#[derive(Message)]
struct Header {
    #[prost(string, tag = "2")]
    user: String,
    /// The auth revision at the time the user logged in.
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

/// Describes an entry whose outcome in etcd cannot be determined.
type Uncertain = &'static str;

struct Replay<'a> {
    store: &'a mut Store,
    /// The type and the member of each active alarm.
    alarms: BTreeSet<(i32, u64)>,
    auth_revision: u64,
}

/// Applies `entries` to `store`, skipping membership changes. `alarms` and `auth_revision` must come from the same
/// database as `store`.
pub(super) fn apply<'a>(
    store: &mut Store,
    alarms: &[AlarmMember],
    auth_revision: u64,
    entries: impl IntoIterator<Item = &'a Unapplied>,
) -> Result<()> {
    let alarms = alarms.iter().map(|alarm| (alarm.alarm, alarm.member_id)).collect();
    let mut replay = Replay { store, alarms, auth_revision };
    for entry in entries {
        replay.replay_entry(entry).map_err(|what| uncertain_entry_error(entry, what))?;
    }
    Ok(())
}

pub(super) fn uncertain_entry_error(entry: &Unapplied, what: Uncertain) -> anyhow::Error {
    anyhow!(
        "etcd's database lacks entry {} of its WAL, and kvd cannot replay that entry because it is {what}. To \
         make etcd apply the entry, start etcd on all members and write any key (under NOSPACE, delete one). \
         Then stop etcd, using only SIGTERM",
        entry.index
    )
}

impl Replay<'_> {
    fn has_alarm(&self, kind: AlarmType) -> bool {
        self.alarms.iter().any(|(active, _)| *active == i32::from(kind))
    }

    fn replay_entry(&mut self, entry: &Unapplied) -> Result<(), Uncertain> {
        let Some(bytes) = &entry.request else { return Ok(()) };
        let request = Request::decode(bytes.clone());
        if !entry.is_change() {
            if let Ok(Request { alarm: Some(alarm), .. }) = request {
                self.apply_alarm(&alarm);
            }
            return Ok(());
        }
        let request = request.map_err(|_undecodable| "an unknown request")?;
        let header = request.header.unwrap_or_default();
        let single =
            |step| TxnRequest { success: vec![RequestOp { request: Some(step) }], ..TxnRequest::default() };
        if self.has_alarm(AlarmType::Corrupt) {
            Err("a write made while the CORRUPT alarm was active")
        } else if let Some(put) = request.put {
            self.apply_transaction(&header, &single(Step::RequestPut(put)), false)
        } else if let Some(delete) = request.delete {
            self.apply_transaction(&header, &single(Step::RequestDeleteRange(delete)), false)
        } else if let Some(transaction) = request.transaction {
            self.apply_transaction(&header, &transaction, true)
        } else if let Some(CompactionRequest { revision, .. }) = request.compaction {
            self.run(None, &Command::Compact { revision: u64::try_from(revision).unwrap_or(0) }).map(drop)
        } else if let Some(grant) = request.grant {
            self.grant(&grant)
        } else if let Some(LeaseRevokeRequest { id }) = request.revoke {
            self.revoke(&header, id.cast_unsigned())
        } else if auth::has_no_effect(bytes, &header.user, self.store.access()) {
            Ok(())
        } else {
            Err("a change of users or roles, or an unknown request")
        }
    }

    fn apply_alarm(&mut self, request: &AlarmRequest) {
        let alarm = (request.alarm, request.member_id);
        match request.action() {
            AlarmAction::Activate => _ = self.alarms.insert(alarm),
            AlarmAction::Deactivate => _ = self.alarms.remove(&alarm),
            AlarmAction::Get => {}
        }
    }

    /// Returns the user whose permissions apply to the request. Returns `None` if the user does not exist or logged in
    /// before the last auth change, in which case etcd denies access to all keys.
    fn user(&self, header: &Header) -> Option<UserId> {
        let access = self.store.access();
        if !access.is_enabled() {
            return Some(UserId::NONE);
        }
        let (user, _) = access.find(&header.user)?;
        (header.auth_revision >= self.auth_revision).then_some(user)
    }

    fn apply_transaction(
        &mut self,
        header: &Header,
        request: &TxnRequest,
        is_txn: bool,
    ) -> Result<(), Uncertain> {
        // Under NOSPACE, etcd refuses a put in either branch.
        let is_full = self.has_alarm(AlarmType::Nospace);
        let mut steps = request.success.iter().chain(&request.failure);
        if is_full && steps.any(|step| matches!(step.request, Some(Step::RequestPut(_)))) {
            return Ok(());
        }
        let transaction = admitted_transaction(request).ok_or("an invalid transaction")?;
        let Some(user) = self.user(header) else { return Ok(()) };
        let rights = self.store.access().rights(user);
        if rights.and_then(|rights| rights.reads(&checked_by_every_release(&transaction))).is_err() {
            return Ok(());
        }
        // Only since 3.5.33 and 3.6.14 does etcd also refuse nested puts.
        let may_lack_space = is_full && transaction.any(&|operation| matches!(operation, Operation::Put(_)));
        let command = Command::Transaction(transaction);
        if !may_lack_space {
            let is_denied = matches!(self.run(Some(user), &command)?, Outcome::Access(_));
            if !is_denied || !is_txn {
                return Ok(());
            }
        }
        // Newer releases refuse the transaction and older ones run it, which matters only if it changes a key.
        let revision = self.store.stats().revision;
        self.run(None, &command)?;
        if self.store.stats().revision != revision {
            return Err("a transaction that only some etcd releases permit");
        }
        Ok(())
    }

    fn grant(&mut self, request: &LeaseGrantRequest) -> Result<(), Uncertain> {
        if self.has_alarm(AlarmType::Nospace) || request.ttl > MAX_LEASE_SECONDS || request.id == 0 {
            return Ok(());
        }
        // Match etcd, whose minimum TTL is 2 s with the default timeouts.
        let ttl_ms = (request.ttl.max(2).cast_unsigned() * 1000).min(*LEASE_TTL_MS.end());
        self.run(None, &Command::GrantLease { lease: request.id.cast_unsigned(), ttl_ms }).map(drop)
    }

    fn revoke(&mut self, header: &Header, lease: u64) -> Result<(), Uncertain> {
        let command = Command::RevokeLease { lease };
        let access = self.store.access();
        let is_root = access.roles_of(&header.user).is_some_and(|roles| roles.contains("root"));
        // etcd checks permissions only on the lease's keys, and skips the check for the root role.
        if is_root || self.store.count_keys_of_lease(lease) == 0 {
            return self.run(None, &command).map(drop);
        }
        match self.user(header) {
            Some(user) => self.run(Some(user), &command).map(drop),
            None => Ok(()),
        }
    }

    fn run(&mut self, user: Option<UserId>, command: &Command<'_>) -> Result<Outcome, Uncertain> {
        const TOO_LARGE: Uncertain = "a request that exceeds kvd's limits";
        command.encode_wide(&mut Vec::new()).map_err(|_limit| TOO_LARGE)?;
        match self.store.replay(user, command) {
            outcome @ (Outcome::Done
            | Outcome::Ran { .. }
            | Outcome::KeyMissing
            | Outcome::LeaseGranted { .. }
            | Outcome::LeaseExists { .. }
            | Outcome::LeaseUnknown { .. }
            | Outcome::Compacted { .. }
            | Outcome::FutureRevision { .. }
            | Outcome::Access(_)) => Ok(outcome),
            _ => Err(TOO_LARGE),
        }
    }
}

/// The part of a transaction whose permissions every etcd release checks. Older releases skip nested
/// transactions, and the lease and previous-value options of a put.
fn checked_by_every_release<'a>(transaction: &Transaction<'a>) -> Transaction<'a> {
    let operations = transaction.then.iter().chain(&transaction.or_else);
    let checked = operations.filter_map(|operation| match operation {
        Operation::Transaction(_) => None,
        Operation::Put(put) => Some(Operation::put(put.key, &[])),
        other => Some(other.clone()),
    });
    Transaction { compare: transaction.compare.clone(), then: checked.collect(), or_else: Vec::new() }
}

#[cfg(test)]
mod tests {
    use kv_client::command::Permission;

    use super::*;
    use crate::store::{Access, Builder, Keep};

    fn put(key: &'static str) -> Request {
        Request { put: Some(PutRequest { key: key.into(), ..PutRequest::default() }), ..Request::default() }
    }

    fn nospace(action: AlarmAction) -> Request {
        let alarm = AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
        Request { alarm: Some(alarm), ..Request::default() }
    }

    fn keys_after_replay(requests: Vec<Option<Vec<u8>>>) -> Result<Vec<Vec<u8>>> {
        let mut store = Builder::new(0, Keep::Everything).finish(raft_core::LogIndex(1)).store;
        let entry = |(index, request): (u64, Option<Vec<u8>>)| Unapplied {
            index,
            term: 2,
            request: request.map(Into::into),
        };
        let entries: Vec<_> = (2..).zip(requests).map(entry).collect();
        apply(&mut store, &[], 1, &entries)?;
        Ok(store.keys().map(|pair| pair.key.to_vec()).collect())
    }

    #[test]
    fn a_put_under_a_nospace_alarm_has_no_effect() {
        let requests =
            [put("a"), nospace(AlarmAction::Activate), put("b"), nospace(AlarmAction::Deactivate), put("c")];
        let keys = keys_after_replay(requests.iter().map(|request| Some(request.encode_to_vec())).collect());
        assert_eq!(keys.unwrap(), [b"a", b"c"]);
    }

    #[test]
    fn a_change_of_users_stops_the_replay() {
        let add_user = b"\xe2\x44\x00".to_vec();
        assert!(
            keys_after_replay(vec![None, Some(Vec::new()), Some(add_user)])
                .unwrap_err()
                .to_string()
                .contains("users or roles")
        );
    }

    fn transaction(steps: Vec<Step>) -> TxnRequest {
        let success = steps.into_iter().map(|step| RequestOp { request: Some(step) }).collect();
        TxnRequest { success, ..TxnRequest::default() }
    }

    fn put_step(key: &'static str, prev_kv: bool) -> Step {
        Step::RequestPut(PutRequest { key: key.into(), prev_kv, ..PutRequest::default() })
    }

    fn nested(step: Step) -> Step {
        Step::RequestTxn(transaction(vec![step]))
    }

    /// Replays a transaction of a user who may only write the key `a`. Returns the number of keys, if certain.
    fn replay_as_user(alarm: AlarmType, steps: Vec<Step>) -> Option<usize> {
        let mut access = Access::default();
        let permission = Permission { start: b"a".into(), end: b"b".into(), read: false, write: true };
        access.load_role("app", vec![permission]);
        access.load_user("ann", None, vec!["app".into()]);
        access.finish_loading(true, 1);
        let mut store = Builder::new(0, Keep::Everything).finish(raft_core::LogIndex(1)).store;
        store.replace_access(access);
        let mut replay = Replay { store: &mut store, alarms: [(alarm.into(), 1)].into(), auth_revision: 1 };
        let header = Header { user: "ann".into(), auth_revision: 1 };
        replay.apply_transaction(&header, &transaction(steps), true).ok()?;
        Some(store.keys().count())
    }

    #[test]
    fn a_denied_transaction_stops_the_replay_only_if_some_release_would_change_a_key() {
        let delete = DeleteRangeRequest { key: "missing".into(), ..DeleteRangeRequest::default() };
        for (steps, expected) in [
            (vec![nested(put_step("a", false))], Some(1)),
            (vec![put_step("x", true)], Some(0)),
            (vec![put_step("x", false), nested(put_step("a", false))], Some(0)),
            (vec![nested(Step::RequestDeleteRange(delete))], Some(0)),
            (vec![put_step("a", true)], None),
            (vec![nested(put_step("x", false))], None),
        ] {
            assert_eq!(replay_as_user(AlarmType::None, steps.clone()), expected, "{steps:?}");
        }
    }

    #[test]
    fn a_nested_put_under_nospace_stops_the_replay_if_its_branch_runs() {
        assert_eq!(replay_as_user(AlarmType::Nospace, vec![nested(put_step("a", false))]), None);
        let failure = transaction(vec![put_step("a", false)]).success;
        let not_taken = Step::RequestTxn(TxnRequest { failure, ..TxnRequest::default() });
        assert_eq!(replay_as_user(AlarmType::Nospace, vec![not_taken]), Some(0));
    }
}
