//! Loads what the tidy rules inspect: a workspace's text files and cargo metadata.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use proc_macro2::TokenStream;

use super::tokens::{self, Function, NamePath, Token};
use crate::workspace::{self, Package};

/// The source tree of a workspace.
#[derive(Debug)]
pub(crate) struct Tree {
    root: PathBuf,
    /// The text files of the workspace, sorted by path.
    pub(crate) files: Vec<SourceFile>,
    pub(crate) packages: Vec<Package>,
}

/// A text file.
#[derive(Debug)]
pub(crate) struct SourceFile {
    /// Path relative to the workspace root.
    pub(crate) path: String,
    pub(crate) text: String,
    /// The file as Rust tokens. `None` if the file is in another language or cannot be split into tokens.
    pub(crate) rust: Option<RustFile>,
}

/// A Rust file, split into tokens.
#[derive(Debug)]
pub(crate) struct RustFile {
    /// Whether the file is compiled only for tests or benches.
    pub(crate) is_test: bool,
    /// All tokens of the file.
    pub(crate) tokens: Vec<Token>,
    pub(crate) functions: Vec<Function>,
    /// The code with test-only items removed.
    pub(crate) non_test: Code,
    test_modules: Vec<String>,
}

/// A piece of code in two forms: its tokens, and the Rust paths (`a::b`) in it.
#[derive(Debug, Default)]
pub(crate) struct Code {
    pub(crate) tokens: Vec<Token>,
    pub(crate) paths: Vec<NamePath>,
}

/// Directories that contain no sources.
const SKIPPED_DIRECTORIES: [&str; 2] = [".git", ".kv"];
const SUFFIXES: [&str; 9] = ["rs", "py", "toml", "md", "lock", "sh", "json", "txt", "yaml"];
const SCRIPTS: [&str; 5] = [".ci/deny", ".ci/docker", ".ci/install", ".ci/run", ".ci/skips"];

/// Whether to skip a directory. `target` is skipped only next to a `Cargo.toml`, since elsewhere it may be a module.
fn is_skipped(directory: &Path) -> bool {
    if directory.ends_with("target") {
        return directory.with_file_name("Cargo.toml").exists();
    }
    SKIPPED_DIRECTORIES.iter().any(|name| directory.ends_with(name))
}

impl Tree {
    /// Reads the workspace whose root manifest is in `root`.
    ///
    /// # Errors
    /// A file cannot be read, or cargo rejects a manifest.
    pub(crate) fn load(root: &Path) -> Result<Self> {
        let metadata = workspace::metadata(root)?;
        let root = metadata.workspace_root;
        let mut tree = Self { files: Vec::new(), packages: metadata.packages, root };
        tree.walk(&tree.root.clone())?;
        tree.files.sort_by(|a, b| a.path.cmp(&b.path));
        tree.mark_test_modules();
        Ok(tree)
    }

    pub(crate) fn file(&self, path: &str) -> Option<&SourceFile> {
        self.files.iter().find(|file| file.path == path)
    }

    pub(crate) fn path_exists(&self, path: &str) -> bool {
        self.root.join(path).exists()
    }

    pub(crate) fn rust_files(&self) -> impl Iterator<Item = (&SourceFile, &RustFile)> {
        self.files.iter().filter_map(|file| Some((file, file.rust.as_ref()?)))
    }

    pub(crate) fn package(&self, name: &str) -> Option<&Package> {
        self.packages.iter().find(|package| package.name == name)
    }

    /// The path of a package's manifest, relative to the workspace root.
    pub(crate) fn manifest(&self, package: &Package) -> String {
        self.relative(&package.manifest_path)
    }

    fn relative(&self, path: &Path) -> String {
        path.strip_prefix(&self.root).unwrap_or(path).display().to_string()
    }

    fn walk(&mut self, directory: &Path) -> Result<()> {
        let entries =
            fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?;
        for entry in entries {
            let entry = entry.with_context(|| format!("cannot read {}", directory.display()))?;
            let kind =
                entry.file_type().with_context(|| format!("cannot read {}", entry.path().display()))?;
            if kind.is_dir() && !is_skipped(&entry.path()) {
                self.walk(&entry.path())?;
            } else if kind.is_file() {
                self.read(&entry.path())?;
            }
        }
        Ok(())
    }

    fn read(&mut self, path: &Path) -> Result<()> {
        let name = self.relative(path);
        let suffix = path.extension().and_then(|suffix| suffix.to_str());
        if suffix.is_some_and(|suffix| SUFFIXES.contains(&suffix)) || SCRIPTS.contains(&name.as_str()) {
            let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
            self.files.push(SourceFile::new(name, text));
        }
        Ok(())
    }

    /// Marks the modules that are declared under `#[cfg(test)]` as tests, whatever their names.
    fn mark_test_modules(&mut self) {
        let declared: Vec<_> =
            self.rust_files().flat_map(|(file, rust)| file.module_paths(&rust.test_modules)).collect();
        for file in &mut self.files {
            let contains_file = |module: &String| {
                file.path
                    .strip_prefix(module.as_str())
                    .is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
            };
            if let Some(rust) = &mut file.rust
                && declared.iter().any(contains_file)
            {
                rust.mark_as_test();
            }
        }
    }
}

impl SourceFile {
    fn new(path: String, text: String) -> Self {
        let rust = if path.ends_with(".rs") { text.parse().ok().map(RustFile::new) } else { None };
        let mut file = Self { path, text, rust };
        if file.is_named_as_test()
            && let Some(rust) = &mut file.rust
        {
            rust.mark_as_test();
        }
        file
    }

    fn is_named_as_test(&self) -> bool {
        let mut directories: Vec<_> = self.path.split('/').collect();
        let name = directories.pop();
        name == Some("tests.rs")
            || directories.iter().any(|directory| ["tests", "benches"].contains(directory))
    }

    /// Returns the paths, without `.rs`, at which the named submodules of this file could be stored.
    fn module_paths(&self, names: &[String]) -> Vec<String> {
        let (directory, file) = self.path.rsplit_once('/').unwrap_or(("", &self.path));
        let stem = file.trim_end_matches(".rs");
        let module_dir = format!("{directory}/{stem}");
        names
            .iter()
            .flat_map(|name| [format!("{directory}/{name}"), format!("{module_dir}/{name}")])
            .collect()
    }
}

impl RustFile {
    fn new(stream: TokenStream) -> Self {
        let (tokens, functions) = (tokens::flatten(&stream), tokens::functions(&stream));
        let non_test = tokens::strip_test_items(stream);
        let code = Code { tokens: tokens::flatten(&non_test.stream), paths: tokens::paths(&non_test.stream) };
        Self { is_test: false, tokens, functions, non_test: code, test_modules: non_test.test_modules }
    }

    fn mark_as_test(&mut self) {
        self.is_test = true;
        self.non_test = Code::default();
    }
}
