//! Reads the contents of a directory, so that tests can compare them with later contents.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns all files below `dir` with their contents. Directories have the value `None`.
pub(crate) fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut files = BTreeMap::new();
    let mut directories = vec![dir.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).expect("a directory of the test") {
            let path = entry.expect("an entry of it").path();
            let bytes = path.is_file().then(|| fs::read(&path).expect("a file of the test"));
            if bytes.is_none() {
                directories.push(path.clone());
            }
            files.insert(path, bytes);
        }
    }
    files
}
