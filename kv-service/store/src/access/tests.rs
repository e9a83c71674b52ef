use kv_client::command::{Comparison, Put, Target};

use super::*;

const PASSWORD: PasswordHash = PasswordHash { iterations: 1, salt: [0; 16], hash: [0; 32] };

fn permission(start: &str, end: &str, rights: &str) -> Permission {
    let (read, write) = (rights.contains('r'), rights.contains('w'));
    Permission { start: start.into(), end: end.into(), read, write }
}

/// Enables authentication with two users: `root`, and `ann`, who has `permissions`. Also returns the id of `ann`.
fn access(permissions: &[(&str, &str, &str)]) -> (Access, UserId) {
    let mut access = Access::default();
    let name = |name: &str| name.to_owned();
    let mut changes = vec![
        AccessChange::AddUser { name: name(ROOT), password: Some(PASSWORD) },
        AccessChange::GrantRole { user: name(ROOT), role: name(ROOT) },
        AccessChange::AddUser { name: name("ann"), password: None },
        AccessChange::AddRole { name: name("role") },
        AccessChange::GrantRole { user: name("ann"), role: name("role") },
        AccessChange::Enable,
    ];
    changes.extend(permissions.iter().map(|(start, end, rights)| AccessChange::Permit {
        role: name("role"),
        permission: permission(start, end, rights),
    }));
    for (entry, change) in changes.iter().enumerate() {
        access.change(entry as u64 + 1, &[7; 32], change).unwrap();
    }
    let (ann, _) = access.find("ann").unwrap();
    (access, ann)
}

fn range<'a>(start: &'a str, end: &'a str) -> Keys<'a> {
    Keys::Range(KeyRange { start: start.as_bytes(), end: end.as_bytes() })
}

#[test]
fn a_user_may_use_the_keys_that_its_roles_permit() {
    let (access, ann) = access(&[("a", "c", "rw"), ("c", "e", "r"), ("x", "", "r")]);
    let rights = access.rights(ann).unwrap();
    for (keys, read, write) in [
        (Keys::One(b"a"), true, true),
        (Keys::One(b"d"), true, false),
        (Keys::One(b"e"), false, false),
        (Keys::One(b"zz"), true, false),
        (range("a", "c"), true, true),
        (range("a", "d"), true, false),
        (range("b", "e"), true, false),
        (range("b", "e1"), false, false),
        (range("y", ""), true, false),
        (range("", ""), false, false),
        (range("d", "d"), true, true),
    ] {
        assert_eq!(rights.check(AccessMode::Read, keys).is_ok(), read, "{keys:?}");
        assert_eq!(rights.check(AccessMode::Write, keys).is_ok(), write, "{keys:?}");
    }
}

#[test]
fn attaching_a_key_to_a_lease_needs_write_access_to_all_keys_of_the_lease() {
    let (access, ann) = access(&[("a", "b", "w")]);
    let put = |key| Operation::Put(Put { key, value: Some(b""), lease: Some(7), previous: false });
    let then = vec![put(b"a1"), put(b"a2"), put(b"a3")];
    let command = Command::Transaction(Transaction { then, ..Transaction::default() });
    let mut keys = crate::keys::Keys::default();
    let mut draft = keys.draft();
    for (key, lease, allowed) in [(b"a4", 7, true), (b"b1", 8, true), (b"a5", 7, true), (b"b2", 7, false)] {
        keys.put(&mut draft, key, Some(b""), Some(lease));
        assert_eq!(access.rights(ann).unwrap().command(&command, &keys.leases).is_ok(), allowed);
    }
}

#[test]
fn a_transaction_needs_the_permissions_for_all_its_parts() {
    let (access, ann) = access(&[("a", "b", "r"), ("b", "c", "w"), ("c", "d", "rw")]);
    let rights = access.rights(ann).unwrap();
    let allowed = |transaction: Transaction<'_>| rights.reads(&transaction).is_ok();
    let put = |key, previous| {
        Transaction::of(Operation::Put(Put { key, value: Some(b""), lease: Some(0), previous }))
    };
    assert!(allowed(put(b"b", false)) && allowed(put(b"c", true)));
    assert!(!allowed(put(b"a", false)) && !allowed(put(b"b", true)), "the previous value must be readable");
    assert!(!allowed(Transaction::of(Operation::Increment { key: b"b", delta: 1 })));
    let nested = Operation::Transaction(put(b"a", false));
    assert!(!allowed(put(b"c", false).or_else(nested)), "the else branch is checked too");
    assert!(!allowed(put(b"c", false).when(Comparison::equal(b"b", Target::Value(b"1")))));
}

#[test]
fn changing_a_password_invalidates_the_old_user_id() {
    let (mut access, ann) = access(&[]);
    let change = AccessChange::SetPassword { name: "ann".to_owned(), password: PASSWORD };
    access.change(50, &[8; 32], &change).unwrap();
    assert_eq!(access.rights(ann).err(), Some(AccessError::LoggedOut));
    assert!(access.rights(UserId(50)).unwrap().everything().is_err());
    assert_eq!(access.secret(), Some(&[7; 32]), "the tokens of other users stay valid");
    access.change(51, &[8; 32], &AccessChange::Enable).unwrap();
    assert_eq!(access.secret(), Some(&[8; 32]), "all users must log in again");
}

#[test]
fn root_cannot_be_removed_while_auth_is_enabled() {
    let (mut access, ann) = access(&[]);
    let root = || ROOT.to_owned();
    for change in [
        AccessChange::RemoveUser { name: root() },
        AccessChange::RevokeRole { user: root(), role: root() },
        AccessChange::RemoveRole { name: root() },
    ] {
        assert_eq!(access.change(9, &[0; 32], &change), Err(AccessError::RootNeeded), "{change:?}");
    }
    assert_eq!(access.rights(UserId::NONE).err(), Some(AccessError::NoUser));
    access.change(9, &[0; 32], &AccessChange::Disable).unwrap();
    assert!(access.rights(UserId::NONE).unwrap().everything().is_ok());
    assert!(access.rights(ann).unwrap().everything().is_ok());
    access.change(9, &[0; 32], &AccessChange::RemoveUser { name: root() }).unwrap();
    assert_eq!(access.change(9, &[0; 32], &AccessChange::Enable), Err(AccessError::NoRootUser));
}

#[test]
fn a_user_sees_only_itself() {
    let (access, ann) = access(&[("a", "b", "r")]);
    let list = access.list(ann).unwrap();
    assert_eq!(list.users, [("ann".to_owned(), vec!["role".to_owned()])]);
    assert_eq!(list.roles, [("role".to_owned(), vec![permission("a", "b", "r")])]);
    assert_eq!(access.list(UserId::CLUSTER).unwrap().users.len(), 2);
    assert!(access.list(UserId::NONE).is_err());
}
