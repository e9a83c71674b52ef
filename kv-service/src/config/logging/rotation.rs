//! Appends to a log file, and rotates it with etcd's settings and file names, on which log shippers rely.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Deserialize;

const DEFAULT_MEBIBYTES: u64 = 100;

/// How log files are rotated. It is parsed from JSON, with the keys of etcd's
/// `--log-rotation-config-json`. Zero means the default size, or no limit on old files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Rotation {
    maxsize: u32,
    maxage: u32,
    maxbackups: usize,
    compress: bool,
}

impl FromStr for Rotation {
    type Err = serde_json::Error;

    /// Go ignores the case of keys.
    fn from_str(json: &str) -> Result<Self, Self::Err> {
        serde_json::from_str(&json.to_ascii_lowercase())
    }
}

pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    rotation: Option<Rotation>,
    /// Compresses and removes old files, so that logging does not wait for that.
    cleaner: Option<JoinHandle<io::Result<()>>>,
}

impl LogFile {
    pub(super) fn open(path: PathBuf, rotation: Option<Rotation>) -> io::Result<Self> {
        if let Some(dir) = path.parent().filter(|_| rotation.is_some()) {
            fs::create_dir_all(dir)?;
        }
        let file = File::options().create(true).append(true).open(&path)?;
        Ok(Self { path, file, rotation, cleaner: None })
    }

    fn rotate_if_full(&mut self, rotation: Rotation, more_bytes: usize) -> io::Result<()> {
        let mebibytes = if rotation.maxsize == 0 { DEFAULT_MEBIBYTES } else { rotation.maxsize.into() };
        let metadata = self.file.metadata()?;
        if metadata.len() + more_bytes as u64 <= mebibytes << 20 {
            return Ok(());
        }
        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string().replace(':', "-");
        let (stem, extension) = name_parts(&self.path);
        let old = self.path.with_file_name(format!("{stem}{}{extension}", time.trim_end_matches('Z')));
        // The file is missing if an operator has removed it, or if the last attempt could not create its successor.
        if self.path.exists() {
            fs::rename(&self.path, &old)?;
        }
        self.file = File::options().create(true).append(true).open(&self.path)?;
        self.file.set_permissions(metadata.permissions())?;
        let previous = self.cleaner.take();
        let path = self.path.clone();
        let clean = move || {
            drop(previous.map(JoinHandle::join));
            remove_expired(&path, rotation)?;
            if rotation.compress { compress(&old) } else { Ok(()) }
        };
        self.cleaner = Some(thread::Builder::new().spawn(clean)?);
        Ok(())
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(rotation) = self.rotation {
            // A file that grows is better than lost lines.
            _ = self.rotate_if_full(rotation, line.len());
        }
        self.file.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// What precedes and follows the time in the name of an old file.
fn name_parts(path: &Path) -> (String, String) {
    let stem = path.file_stem().unwrap_or_default().display();
    let extension = path.extension().map(|extension| format!(".{}", extension.display()));
    (format!("{stem}-"), extension.unwrap_or_default())
}

fn remove_expired(path: &Path, rotation: Rotation) -> io::Result<()> {
    let (stem, extension) = name_parts(path);
    let rotated_at = |name: &str| {
        let time = name.strip_prefix(&stem)?.trim_end_matches(".gz").strip_suffix(&extension)?;
        let (day, clock) = time.split_once('T')?;
        humantime::parse_rfc3339(&format!("{day}T{}Z", clock.replace('-', ":"))).ok()
    };
    let mut old_files = Vec::new();
    for file in std::path::absolute(path)?.with_file_name("").read_dir()? {
        let file = file?;
        old_files.extend(rotated_at(&file.file_name().to_string_lossy()).map(|time| (time, file.path())));
    }
    old_files.sort();
    let max_age = Duration::from_hours(24) * rotation.maxage;
    for (newer_files, (time, file)) in old_files.iter().rev().enumerate() {
        let is_surplus = rotation.maxbackups > 0 && newer_files >= rotation.maxbackups;
        let is_expired = rotation.maxage > 0 && time.elapsed().is_ok_and(|age| age > max_age);
        if is_surplus || is_expired {
            fs::remove_file(file)?;
        }
    }
    Ok(())
}

fn compress(path: &Path) -> io::Result<()> {
    let mut plain = File::open(path)?;
    let mut out = GzEncoder::new(File::create(path.with_added_extension("gz"))?, Compression::default());
    io::copy(&mut plain, &mut out)?;
    out.finish()?.set_permissions(plain.metadata()?.permissions())?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_is_rotated_and_only_its_own_old_files_expire() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["etcd-2020-01-01T00-00-00.000.log.gz", "etcd-notes.log"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let rotation =
            r#"{"MaxSize": 1, "maxbackups": 2, "compress": true, "localtime": false}"#.parse().unwrap();
        let mut log = LogFile::open(dir.path().join("etcd.log"), Some(rotation)).unwrap();
        for _ in 0..4 {
            log.write_all(&vec![b'x'; 700 << 10]).unwrap();
            log.cleaner.take().into_iter().for_each(|cleaner| cleaner.join().unwrap().unwrap());
        }
        let mut names: Vec<_> = dir
            .path()
            .read_dir()
            .unwrap()
            .map(|file| file.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(names[2..], ["etcd-notes.log", "etcd.log"]);
        assert!(
            names[..2].iter().all(|name| name.ends_with(".log.gz") && !name.contains("2020-")),
            "{names:?}"
        );
        assert_eq!(fs::metadata(dir.path().join("etcd.log")).unwrap().len(), 700 << 10);
    }
}
