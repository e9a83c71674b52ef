//! Tests `kvctl apply` against concurrent writes and lost responses.

use std::sync::mpsc;
use std::thread;

use crate::fake::Action;
use crate::kvctl::{Run, TestBed};

/// Applies a directory that adds `p/new` and keeps `p/same`, and runs `meanwhile` between its read and its write.
fn apply_during(meanwhile: &str) -> (TestBed, Run) {
    let bed = TestBed::new();
    bed.run_with(&["shell"], b"put p/same 1\nput p/leader a --ttl 1h").exits_with(0);
    bed.file("same", "1");
    bed.file("new", "2");
    let (held, is_held) = mpsc::channel();
    let mut held = Some(held);
    bed.fake.script(move |seen| match held.take_if(|_| seen.is_tagged()) {
        Some(held) => held.send(()).map(|()| Action::Hold).unwrap(),
        None => Action::Serve,
    });
    let run = thread::scope(|scope| {
        let apply = scope.spawn(|| apply(&bed));
        is_held.recv().unwrap();
        bed.run_with(&["shell"], meanwhile.as_bytes()).exits_with(0);
        bed.fake.release();
        apply.join().unwrap()
    });
    (bed, run)
}

fn apply(bed: &TestBed) -> Run {
    bed.run(&["apply", bed.path("").to_str().unwrap(), "--prefix", "p/", "--yes"])
}

#[test]
fn a_concurrent_change_under_the_prefix_stops_the_whole_apply() {
    for (meanwhile, reason) in [
        ("put p/same 1", "\"p/same\" was written meanwhile"),
        ("put p/before 1", "\"p/before\" was written meanwhile"),
        ("put p/other 1", "\"p/other\" was written meanwhile"),
        ("del p/same", "a key was deleted meanwhile"),
        ("put p/new 1 --ttl 1h", "\"p/new\" has a file, but belongs to a lease"),
    ] {
        let (bed, run) = apply_during(meanwhile);
        run.exits_with(4).stderr_contains(reason);
        assert_ne!(bed.value(b"p/new").as_deref(), Some(&b"2"[..]), "{meanwhile}");
    }
}

#[test]
fn leased_keys_and_other_prefixes_may_change_meanwhile() {
    for meanwhile in ["put p/leader b --ttl 1h", "del p/leader", "put p/lock 1 --ttl 1h", "put p-old/a 1"] {
        let (bed, run) = apply_during(meanwhile);
        run.prints("add    p/new\n");
        assert_eq!(bed.value(b"p/new").unwrap(), b"2", "{meanwhile}");
    }
}

#[test]
fn a_lost_response_is_no_conflict_even_if_the_results_are_too_long_to_keep() {
    for deletes in [1, 200] {
        let bed = TestBed::new();
        let puts: String = (0..deletes).map(|number| format!("put p/{number} 1\n")).collect();
        bed.run_with(&["shell"], puts.as_bytes()).exits_with(0);
        bed.file("new", "2");
        let revision = bed.fake.state().store.revision + 1;
        let mut writes = 0;
        bed.fake.script(move |seen| {
            writes += u32::from(seen.is_tagged());
            if seen.is_tagged() && writes == 1 { Action::ServeAndClose } else { Action::Serve }
        });
        apply(&bed).exits_with(0).stderr_contains(&format!("done at revision {revision}:"));
        assert_eq!(bed.key_count(), 1);
        assert_eq!(bed.fake.state().store.revision, revision);
    }
}
