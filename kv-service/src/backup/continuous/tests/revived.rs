//! The warning about logins and permissions that a point-in-time restore brings back.

use kv_client::command::Permission;

use super::*;

fn change(node: &mut Node, change: AccessChange<PasswordHash>) {
    node.apply(&[Command::ChangeAccess { secret: Box::new([7; 32]), change: Box::new(change) }]);
}

const fn password(number: u8) -> PasswordHash {
    PasswordHash { iterations: 1, salt: [1; 16], hash: [number; 32] }
}

fn permit(role: &str, end: &[u8], write: bool) -> AccessChange<PasswordHash> {
    let permission = Permission { start: b"a".to_vec(), end: end.to_vec(), read: true, write };
    AccessChange::Permit { role: role.to_owned(), permission }
}

/// Returns a leader with users and roles at revision 2, which has since moved on to revision 3.
fn leader_with_users(fixture: &Fixture) -> Node {
    let mut node = Node::leader(fixture, 7);
    for name in [ROOT, "leaky", "departed", "demoted"] {
        change(&mut node, AccessChange::AddUser { name: name.to_owned(), password: Some(password(1)) });
        change(&mut node, AccessChange::GrantRole { user: name.to_owned(), role: ROOT.to_owned() });
    }
    for name in ["narrowed", "widened"] {
        change(&mut node, AccessChange::AddRole { name: name.to_owned() });
        change(&mut node, permit(name, b"b", true));
    }
    node.put(1, b"mistake");
    node.ship(fixture);
    node
}

#[test]
fn a_restore_names_what_was_revoked_later_wherever_the_backup_records_it() {
    for place in ["entries", "full backup", "chain after a gap"] {
        let fixture = Fixture::new();
        let mut node = leader_with_users(&fixture);
        assert_eq!(fixture.restore_revision(2).unwrap().warnings, [""; 0]);
        change(&mut node, AccessChange::SetPassword { name: "leaky".to_owned(), password: password(2) });
        change(&mut node, AccessChange::RemoveUser { name: "departed".to_owned() });
        change(&mut node, AccessChange::RevokeRole { user: "demoted".to_owned(), role: ROOT.to_owned() });
        change(&mut node, permit("narrowed", b"b", false));
        change(&mut node, permit("widened", b"c", true));
        if place == "chain after a gap" {
            node = Node::from_store(&node.store);
        }
        change(&mut node, AccessChange::Enable);
        // This change is denied, because it has no login.
        change(&mut node, AccessChange::RemoveUser { name: "demoted".to_owned() });
        node.ship(&fixture);
        if place != "entries" {
            node.full_backup(&fixture);
        }
        let warnings = fixture.restore_revision(2).unwrap().warnings;
        let expected = "brings back access without authentication, the old password of leaky, the deleted user \
                        departed, the role root of demoted, revoked permissions of the role narrowed. ";
        assert!(warnings.len() == 1 && warnings[0].contains(expected), "{place}: {warnings:?}");
        assert_eq!(fixture.restore_latest().unwrap().warnings, [""; 0]);
    }
}

#[test]
fn a_damaged_later_object_does_not_stop_the_restore() {
    let fixture = Fixture::new();
    let mut node = leader_with_users(&fixture);
    node.grow(&fixture, 1);
    let later = fixture.entries().pop().unwrap();
    fixture.corrupt(&later);
    let warnings = fixture.restore_revision(2).unwrap().warnings;
    assert!(warnings[0].contains("cannot check") && warnings[0].contains(&later.key), "{warnings:?}");
}
