//! Tests `cargo xtask api` on a workspace of two tiny crates.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use crate::xtask::{Outcome, run_command};

const MANIFEST: &str = r#"
[package]
name = "tiny"
edition = "2024"
[workspace]
[dependencies]
base = { path = "base" }
[features]
default = ["fast"]
fast = []
"#;

const SOURCE: &str = "
pub fn open(path: &str) -> Id { Id(path.len()) }
#[doc(hidden)] #[deprecated] pub fn old() {}
#[derive(Clone, Debug)] pub struct Id(usize);
pub struct Point { pub x: u8 }
pub struct Size { pub width: u8 }
pub struct Range { pub from: u8 }
pub enum Color { Red }
pub enum Event { Put { key: u8 } }
#[non_exhaustive] pub enum Error { Full }
pub trait Store { fn get(&self); fn flush(&self) {} }
#[macro_export] macro_rules! id { () => {} }
pub use base::Shared;
";

const BASE: &str =
    "mod inner { pub struct Shared; impl Shared { pub fn share(&self) {} } } pub use inner::*;";

/// A workspace whose API is recorded.
struct Workspace(TempDir);

impl Workspace {
    fn new() -> Self {
        let workspace = Self(tempfile::tempdir().unwrap());
        let base = "[package]\nname = \"base\"\nedition = \"2024\"\n";
        let files = [
            ("Cargo.toml", MANIFEST),
            ("src/lib.rs", SOURCE),
            ("base/Cargo.toml", base),
            ("base/src/lib.rs", BASE),
        ];
        for (file, text) in files {
            let path = workspace.0.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        workspace.api(&["--record"]).exits_with(0);
        workspace
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join(file)).unwrap()
    }

    fn edit(&self, file: &str, old: &str, new: &str) -> &Self {
        let text = self.read(file);
        assert!(text.contains(old), "{old} is not in {file}");
        fs::write(self.0.path().join(file), text.replace(old, new)).unwrap();
        self
    }

    fn edit_lib(&self, old: &str, new: &str) -> &Self {
        self.edit("src/lib.rs", old, new)
    }

    fn api(&self, arguments: &[&str]) -> Outcome {
        let mut command = Command::new(env!("CARGO_BIN_EXE_xtask"));
        command.env("CARGO_TARGET_DIR", self.0.path().join("target"));
        run_command(command.arg("api").args(arguments).arg("--root").arg(self.0.path()))
    }
}

#[test]
fn a_removal_fails_and_cannot_be_recorded() {
    let workspace = Workspace::new();
    let listing = workspace.read("xtask/api/tiny.txt");
    workspace
        .edit_lib("pub fn open", "fn open")
        .edit_lib("pub fn old", "fn old")
        .edit_lib("#[macro_export]", "");
    workspace.edit_lib("Clone, ", "").edit_lib("Size { pub width: u8 }", "Size { pub width: *const u8 }");
    workspace.edit("base/src/lib.rs", "pub fn", "fn").edit("Cargo.toml", r#"["fast"]"#, "[]");
    workspace.api(&["--record"]).exits_with(1).prints(&[
        "tiny: gone: open fn(&str) -> Id",
        "tiny: gone: old fn()",
        "tiny: gone: id macro",
        "tiny: gone: Id impl Clone",
        "tiny: gone: Size impl Send",
        "tiny: gone: Shared::share fn(&self)",
        "tiny: gone: [fast] default feature",
        "restore it",
    ]);
    assert_eq!(workspace.read("xtask/api/tiny.txt"), listing);
}

#[test]
fn a_changed_signature_fails() {
    let outcome = Workspace::new().edit_lib("path: &str", "path: String").api(&[]);
    outcome.exits_with(1).prints(&["changed: open", "was: fn(&str) -> Id", "now: fn(String) -> Id"]);
}

#[test]
fn a_moved_item_passes_if_its_old_path_still_works() {
    let workspace = Workspace::new();
    let id = "#[derive(Clone, Debug)] pub struct Id(usize);";
    workspace.edit_lib(
        id,
        "mod ids { #[derive(Clone, Debug)] pub struct Id(pub(crate) usize); } pub use ids::Id;",
    );
    workspace.edit_lib("path: &str) -> Id { Id(path", "file: &str) -> ids::Id { Id(file");
    workspace.edit_lib("pub enum Color { Red }", "mod compat { pub enum Color { Red } } pub use compat::*;");
    workspace.edit_lib("pub struct Point { pub x: u8 }", "pub use base::Point;");
    workspace.edit("base/src/lib.rs", "mod inner {", "mod other { pub struct Point { pub x: u8 }");
    workspace.edit("base/src/lib.rs", "inner::*", "other::*");
    workspace.api(&[]).exits_with(0);
}

#[test]
fn each_breaking_addition_fails() {
    let workspace = Workspace::new();
    workspace.edit_lib("pub x: u8", "pub x: u8, pub y: u8").edit_lib("pub from: u8", "pub from: u8, end: u8");
    workspace.edit_lib("Red", "Red, Blue").edit_lib("key: u8", "key: u8, value: u8");
    workspace.edit_lib("fn flush(&self) {}", "fn flush(&self); fn put(&self);");
    workspace.edit_lib("pub struct Size", "#[non_exhaustive] pub struct Size");
    workspace.api(&[]).exits_with(1).prints(&[
        "new field or variant: y in exhaustive Point",
        "gone: Range exhaustive {from}",
        "new field or variant: Blue in exhaustive Color",
        "now: variant {key: u8, value: u8}",
        "new required item: flush, put in the trait Store",
        "now: non_exhaustive struct",
    ]);
}

#[test]
fn harmless_additions_pass_and_count_once_they_are_recorded() {
    let workspace = Workspace::new();
    let before = workspace.read("xtask/api/tiny.txt");
    workspace.edit_lib("Full", "Full, Closed").edit_lib("Clone, ", "Clone, Copy, ");
    workspace.edit_lib("fn get(&self);", "fn get(&self) {} fn put(&self) {}");
    workspace.edit_lib("pub use base", "pub mod prelude { pub use crate::*; } pub use base");
    workspace.api(&[]).exits_with(0);
    assert_eq!(workspace.read("xtask/api/tiny.txt"), before);

    workspace.api(&["--record"]).exits_with(0);
    let after = workspace.read("xtask/api/tiny.txt");
    assert!(before.lines().all(|line| after.lines().any(|kept| kept == line)), "{after}");
    let outcome = workspace.edit_lib(", Closed", "").api(&[]);
    outcome.exits_with(1).prints(&["gone: Error::Closed variant", "gone: prelude::Error::Closed variant"]);
}
