#![expect(dead_code, reason = "only the shapes of the types are used")]

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::num::NonZero;
use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Changes, Shape, compare};

fn changes<Old: DeserializeOwned, New: DeserializeOwned>() -> Changes {
    compare::changes("it", &Shape::of::<Old>(), &Shape::of::<New>())
}

#[track_caller]
fn assert_compatible<Old: DeserializeOwned, New: DeserializeOwned>() {
    let diff = changes::<Old, New>();
    assert_eq!((diff.misread(), diff.warnings()), (None, None));
}

#[track_caller]
fn assert_warns<Old: DeserializeOwned, New: DeserializeOwned>() {
    let diff = changes::<Old, New>();
    assert!(diff.misread().is_none() && diff.warnings().is_some(), "{diff:?}");
}

#[track_caller]
fn assert_misreads<Old: DeserializeOwned, New: DeserializeOwned>(text: &str) {
    assert_eq!(changes::<Old, New>().misread().as_deref(), Some(text));
}

fn unknown<T: DeserializeOwned>() -> Vec<String> {
    Shape::of::<T>().unknown_fields("it")
}

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Serialize, Deserialize)] $item)* };
}

types! {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Role { Member, Guest }
    enum Appended { Member, Guest, Admin { level: u8 } }
    enum Inserted { Member, Admin, Guest }
    enum Renamed { Member, Visitor }
    enum Aliased { Member, #[serde(alias = "Guest")] Visitor }
    struct Pay<T> { from: String, to: String, amount: T }
    struct Swapped { to: String, from: String, amount: u64 }
    struct Longer { from: String, note: String, to: String, amount: u64 }
    struct Cached { from: String, #[serde(skip)] cache: Vec<u8>, to: String, amount: u64 }
    enum Lenient { #[serde(alias = "A")] Member, #[serde(other)] Guest }
    #[serde(deny_unknown_fields)]
    struct Alias { #[serde(alias = "from")] payer: String, to: String, amount: u64 }
    struct Regrouped { parties: (String, String), amount: Cents }
    struct Cents(u64);
    struct Name(String);
    enum Tree<T> { Node(Box<Self>, Box<Self>), Many(Vec<Self>), Leaf(T) }
    struct Guarded<T> { first: Never, last: T }
}

/// Shape inference must never pass a sample value to this type. Its conversion aborts the process, to imitate a panic
/// in an application whose panic hook exits.
#[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(try_from = "String")]
struct Never(String);

impl TryFrom<String> for Never {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, &'static str> {
        eprintln!("a conversion has got the sample {text}");
        std::process::abort()
    }
}

#[test]
fn types_with_the_same_encoding_pass_silently() {
    assert_compatible::<Role, Appended>();
    assert_compatible::<Role, Aliased>();
    assert_compatible::<Role, Lenient>();
    assert_compatible::<Pay<u64>, Alias>();
    assert_compatible::<[u8; 2], (u8, u8)>();
    assert_compatible::<Pay<u32>, Pay<u64>>();
    assert_compatible::<Pay<u64>, Pay<Cents>>();
    assert_compatible::<Pay<u64>, Pay<NonZero<u64>>>();
    assert_compatible::<Pay<u64>, Cached>();
    assert_compatible::<Vec<u8>, std::ffi::CString>();
    assert_compatible::<BTreeMap<String, Vec<Role>>, HashMap<Box<str>, VecDeque<Role>>>();
    assert_compatible::<((u8, u16), u32, ()), (u8, (u16, u32))>();
    assert_compatible::<Tree<i16>, Tree<i64>>();
    assert_compatible::<(Never, u8), (Never, u8)>();
}

#[test]
fn possibly_harmless_changes_only_warn() {
    assert_warns::<Role, Renamed>();
    assert_warns::<Appended, Role>();
    assert_warns::<Pay<u64>, Regrouped>();
    assert_warns::<Pay<u64>, (String, String, u64)>();
    assert_warns::<Pay<u64>, Pay<u32>>();
    assert_warns::<BTreeMap<u8, u8>, Vec<(u8, u8)>>();
    assert_warns::<String, Vec<u8>>();
    assert_warns::<bool, u8>();
    assert_warns::<bool, Role>();
    assert_warns::<Option<u8>, BTreeSet<u8>>();
    assert_warns::<(String, u8, u8), (Never, (u8, u8))>();
}

#[test]
fn incompatible_change_names_the_field() {
    assert_misreads::<Pay<u64>, Pay<i64>>("`it.amount` was u64, but is now i64");
    assert_misreads::<Pay<u8>, Pay<u16>>("`it.amount` was u8, but is now u16");
    assert_misreads::<Pay<f32>, Pay<f64>>("`it.amount` was f32, but is now f64");
    assert_misreads::<Pay<u64>, Pay<Option<u64>>>("`it.amount` was u64, but is now an Option");
    assert_misreads::<Pay<u64>, Swapped>("`it.from` has changed position");
    assert_misreads::<Pay<u64>, Longer>("`it.note` is new");
    assert_misreads::<Longer, Pay<u64>>("`it.note` is removed");
    assert_misreads::<Vec<Role>, Vec<Inserted>>("the variant `Guest` of `it[]` has changed position");
    assert_misreads::<Tree<u64>, Tree<i64>>("`it::Leaf` was u64, but is now i64");
    assert_misreads::<Guarded<u64>, Guarded<i64>>("`it.last` was u64, but is now i64");
    assert_misreads::<Alias, Swapped>("`it.from|payer` has changed position");
    assert_misreads::<Aliased, Inserted>("the variant `Guest|Visitor` of `it` has changed position");
    assert_misreads::<BTreeMap<Never, u64>, BTreeMap<Never, i64>>("`it[].value` was u64, but is now i64");
    assert_misreads::<(Name, Box<str>, u64), (Name, Box<str>, i64)>("`it.2` was u64, but is now i64");
    assert_misreads::<Guarded<Pay<u64>>, Guarded<Swapped>>("`it.last.from` has changed position");
    assert_misreads::<BTreeMap<(Role, String), u64>, BTreeMap<(Role, String), i64>>(
        "`it[].value` was u64, but is now i64",
    );
}

#[test]
fn hand_written_and_recursive_types_are_traced() {
    assert!(unknown::<(Duration, SystemTime, SocketAddr, Tree<u8>, [u8; 32], char, u8)>().is_empty());
    assert_eq!(unknown::<(Never, u8)>(), ["it.1"]);
    assert_eq!(unknown::<Vec<Tree<Pay<(Never, Role, u8)>>>>(), ["it[]::Leaf.amount.1"]);
    assert!(Shape::of::<([[[u8; 32]; 32]; 32], u8)>().records[0].len() < 100);
    assert_eq!(unknown::<serde_json::Value>(), ["it"]);
}

#[test]
fn shape_rejects_exactly_what_its_type_cannot_decode() {
    type Old = (String, f64, Vec<Option<Role>>, i16);
    let shape = Shape::of::<Old>();
    for (role, number) in
        [(Appended::Guest, -32_768), (Appended::Guest, 32_768), (Appended::Admin { level: 0 }, 0)]
    {
        let bytes = postcard::to_vec(&("text", 1.5_f64, vec![None, Some(role)], number as i64)).unwrap();
        assert_eq!(shape.rejects(&bytes), postcard::from_bytes::<Old>(&bytes).is_err(), "{bytes:?}");
    }
}

#[test]
fn the_encoding_of_a_shape_never_changes() {
    let bytes = postcard::to_vec(&Shape::of::<(i64, f32, Vec<String>, Role)>()).unwrap();
    let expected = b"\x04\x04\x010\x00\x01\x40\x011\x01\x20\x012\x03\x01\x013\x04\x02\x06Member\x02\x05Guest\x03\x01\x00\x02\x00\x00";
    assert_eq!(bytes, expected);
}

#[test]
fn a_reused_variant_name_only_warns_if_the_payload_has_stayed_in_place() {
    types! {
        enum Old<T> { Clear, Put(T) }
        enum New<T, U> { Clear, PutV1(T), Put(U) }
        enum Nested { Batch(Vec<Self>) }
        enum NewNested { BatchV1(Vec<Self>), Batch(Vec<Self>, bool) }
    }
    assert_warns::<Old<u64>, New<u64, (u64, bool)>>();
    assert_warns::<New<u64, (u64, bool)>, Old<u64>>();
    assert_warns::<Old<Vec<u64>>, New<Vec<u64>, Vec<String>>>();
    assert_warns::<Nested, NewNested>();
    let moved = "the variant `Put` of `it` has changed position";
    assert_misreads::<Old<u64>, New<u64, u64>>(moved);
    assert_misreads::<Old<u32>, New<u32, u64>>(moved);
    assert_misreads::<Old<u64>, New<i64, (u64, bool)>>(moved);
    assert_misreads::<Old<Pay<u64>>, New<(String, String, u64), Longer>>(moved);
}

/// The panic hook is process-wide, so the test runs in a child process.
#[test]
fn the_panic_hook_gets_all_panics_except_those_of_a_probe() {
    const CHILD: &str = "KV_TEST_PANIC_HOOK";
    struct Unwraps(String);
    impl<'de> Deserialize<'de> for Unwraps {
        fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            Ok(Self(String::deserialize(from).unwrap()))
        }
    }
    if std::env::var_os(CHILD).is_some() {
        std::panic::set_hook(Box::new(|info| {
            std::process::exit(if info.payload_as_str() == Some("after the probe") { 7 } else { 8 });
        }));
        assert_compatible::<Unwraps, String>();
        panic!("after the probe");
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.arg("the_panic_hook_gets_all_panics_except_those_of_a_probe").env(CHILD, "1");
    assert_eq!(child.output().unwrap().status.code(), Some(7));
}

#[test]
fn the_probe_sees_the_replies_in_sessions() {
    use crate::{SessionError, Sessions};
    assert_eq!(unknown::<(Sessions<Result<u64, SessionError>>, Role)>(), Vec::<String>::new());
    assert!(changes::<Sessions<u64>, Sessions<i64>>().misread().is_some());
}
