//! Interleaves the steps that a leader takes for `initial-root-hash` with an operator's changes to `root`.

use kv_client::command::{AccessChange, Command, Envelope, Outcome, PasswordHash, ROOT, UserId};
use raft_core::block::{BlockBuilder, EntryKind};
use raft_core::state_machine::StateMachine;
use raft_core::testing::dice::Dice;
use raft_core::types::Term;

use super::{Broken, check_seeds, require};
use crate::store::{SharedAccess, Store, VERSION_7};

const INITIAL: PasswordHash = PasswordHash { iterations: 1, salt: [0; 16], hash: [0; 32] };
const CHOSEN: PasswordHash = PasswordHash { iterations: 2, ..INITIAL };

/// Adding `root`, setting its password, granting its role and enabling authentication.
const MAX_STEPS: usize = 4;

fn apply(store: &mut Store, change: AccessChange<PasswordHash>) -> Outcome {
    let mut entry = Envelope { user: UserId::CLUSTER, ..Envelope::default() }.to_bytes().to_vec();
    Command::ChangeAccess { secret: Box::new([1; 32]), change: Box::new(change) }.encode(&mut entry).unwrap();
    let mut block = BlockBuilder::new();
    block.push(EntryKind::Normal, &[&entry]);
    let block = block.finish(store.stats().applied_index.next(), Term(1)).unwrap();
    let mut replies = Vec::new();
    store.apply(&[block], &mut replies).unwrap();
    replies[0].outcome
}

fn password_of_root(store: &Store) -> Option<PasswordHash> {
    store.access().find(ROOT)?.1.cloned()
}

fn operator_change(dice: &mut Dice) -> AccessChange<PasswordHash> {
    let name = ROOT.to_owned();
    match dice.below(6) {
        0 => AccessChange::AddUser { name, password: None },
        1 => AccessChange::SetPassword { name, password: CHOSEN },
        2 => AccessChange::RevokeRole { user: name, role: ROOT.to_owned() },
        3 => AccessChange::RemoveUser { name },
        _ => AccessChange::Disable,
    }
}

fn run(seed: u64) -> Result<(), Broken> {
    let shared = SharedAccess::durable(None, true, |_, _| {});
    let mut store = Store::sharing(shared.clone());
    store.continue_in_new_cluster(VERSION_7, 0);
    let mut dice = Dice::new(seed, 0);
    for _ in 0..50 {
        for _ in 0..dice.below(4) {
            apply(&mut store, operator_change(&mut dice));
        }
        require("NeverOpen", shared.get().is_enabled(), || "the node needs no login".to_owned())?;
        let expected = password_of_root(&store).unwrap_or(INITIAL);
        // A leader change can interrupt the steps.
        let steps = dice.place(MAX_STEPS + 1);
        for _ in 0..steps {
            if let Some(change) = shared.missing_change(Some(&INITIAL)) {
                apply(&mut store, change);
            }
        }
        if steps == MAX_STEPS {
            let found = password_of_root(&store);
            let is_complete = store.access().is_enabled() && found.as_ref() == Some(&expected);
            require("InitialPassword", is_complete, || format!("expected {expected:?}, found {found:?}"))?;
        }
    }
    Ok(())
}

#[test]
fn the_initial_password_closes_the_cluster_and_replaces_no_other() {
    check_seeds(20, run);
}
