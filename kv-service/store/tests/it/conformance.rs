use raft_core::testing::state_machine_suite::check_state_machine;

use super::*;

/// Creates commands of several kinds for a few keys, with and without sessions. Some commands are
/// repeated or invalid.
fn command(number: u64) -> Vec<u8> {
    let key = [b'a' + (number % 5) as u8];
    let value = number.to_le_bytes();
    // Entry 3 opens a session. The session 99 does not exist.
    let tag = |session| SessionTag { session, sequence: number / 2, lowest_unacknowledged: number / 3 };
    let tag = [None, Some(tag(3)), Some(tag(3)), Some(tag(99))][(number % 4) as usize];
    let command = match number {
        3 => return Entry::command(None, number, &Command::OpenSession).payload,
        _ if number.is_multiple_of(11) => {
            return Entry::command(tag, number, &put(&key, &value)).payload[..9].to_vec();
        }
        _ if number.is_multiple_of(3) => single_op(Operation::delete(&key)),
        _ => put(&key, &value),
    };
    Entry::command(tag, number * 1_000, &command).payload
}

#[test]
fn the_store_passes_the_state_machine_suite() {
    check_state_machine(Store::new, command).unwrap_or_else(|failure| panic!("{failure}"));
}
