//! Random stores of each cluster version, for the tests of backups.

use kv_client::command::{Delete, Keys, PasswordHash, Permission, ROOT};
use proptest::prelude::*;

use super::random_logs::{entries, logs};
use super::*;
use crate::{Alarm, AlarmCommand, AlarmKind};

/// An entry that the leader itself proposes.
fn leader_entry(encode: impl FnOnce(&mut Vec<u8>)) -> Entry {
    let mut payload = Envelope { user: UserId::CLUSTER, ..Envelope::default() }.to_bytes().to_vec();
    encode(&mut payload);
    Entry { kind: EntryKind::Normal, payload }
}

fn command(command: &Command<'_>) -> Entry {
    leader_entry(|out| command.encode(out).unwrap())
}

/// Returns entries that `logs` never generates. `kind` selects an automatic compaction, a transaction that changes keys
/// twice, an alarm, a large value, or an RBAC setup.
fn rare_entries(kind: u8, revision: u64) -> Vec<Entry> {
    let name = |name: &str| name.to_owned();
    match kind {
        // The automatic compaction, which can create a revision without changes.
        0 | 1 => vec![command(&Command::Compact { revision: revision + u64::from(kind) })],
        2 => {
            let delete = Operation::Delete(Delete { keys: Keys::One(b"k1"), previous: false });
            let then = vec![
                Operation::put(b"k2", b"a"),
                delete,
                Operation::put(b"k1", b""),
                Operation::put(b"k2", b"b"),
            ];
            let wide = Command::Transaction(Transaction { then, ..Transaction::default() });
            vec![leader_entry(|out| wide.encode_wide(out).unwrap())]
        }
        3 => {
            let alarm = Alarm { kind: AlarmKind::NoSpace, member: 7, is_automatic: false };
            vec![leader_entry(|out| AlarmCommand::RaiseAlarm(alarm).encode(out))]
        }
        4 => vec![command(&put(b"long", &[7; 70_000]))],
        _ => {
            let password = Some(PasswordHash { iterations: 1, salt: [1; 16], hash: [2; 32] });
            let permission = Permission { start: b"k".to_vec(), end: Vec::new(), read: true, write: false };
            let changes = [
                AccessChange::AddUser { name: name(ROOT), password },
                AccessChange::AddUser { name: name("ann"), password: None },
                AccessChange::AddRole { name: name("reader") },
                AccessChange::Permit { role: name("reader"), permission },
                AccessChange::GrantRole { user: name(ROOT), role: name(ROOT) },
                AccessChange::GrantRole { user: name("ann"), role: name("reader") },
                AccessChange::Enable,
            ];
            let entry = |change| {
                command(&Command::ChangeAccess { secret: Box::new([3; 32]), change: Box::new(change) })
            };
            changes.map(entry).into()
        }
    }
}

pub fn stores() -> impl Strategy<Value = Store> {
    (1_u32..=4, logs(), prop::collection::vec(0_u8..6, 0..5)).prop_map(|(version, log, rare)| {
        let mut store = Store::new();
        store.state.cluster_version = version;
        apply_all(&mut store, &entries(&log));
        for kind in rare {
            let entries = rare_entries(kind, store.stats().revision);
            apply_all(&mut store, &entries);
        }
        store
    })
}
