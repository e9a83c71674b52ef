//! The plan file, which stores an undo's steps and lets it resume after an interruption.
//!
//! ```text
//! "kvundo1\n" | progress (u64) | header (JSON) | step (postcard) … | an empty record
//! ```
//!
//! Each part after the magic string is a record with three fields: the payload's length, a CRC-32 and the payload. The
//! CRC covers the other two fields. Numbers are little-endian. Only the progress record, which counts the finished
//! steps, is ever overwritten.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fmt, io};

use anyhow::{Context, Result};
use kv_client::internal::escape::printable;
use kv_client::internal::undo::{Action, Plan, Step};
use serde::{Deserialize, Serialize};

use super::Undo;
use super::request::{AsOf, Request};
use super::storage::{self, Spool};
use crate::backing::Backing;

const MAGIC: &[u8; 8] = b"kvundo1\n";
const RECORD_HEAD_BYTES: u64 = 8;
const PROGRESS_OFFSET: u64 = MAGIC.len() as u64;
const HEADER_OFFSET: u64 = PROGRESS_OFFSET + RECORD_HEAD_BYTES + 8;

const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// The cluster and the keys to which a plan applies.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Scope {
    cluster_id: Option<String>,
    start: Vec<u8>,
    end: Vec<u8>,
    namespace: Option<String>,
    reverts_puts: bool,
}

impl Scope {
    fn new(undo: &Undo<'_>) -> Self {
        let range = undo.request.selection.range();
        Self {
            cluster_id: undo.cluster_id.clone(),
            start: range.start,
            end: range.end,
            namespace: undo.request.selection.namespace().map(|namespace| namespace.name.clone()),
            reverts_puts: undo.request.reverts_puts(),
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Header {
    scope: Scope,
    plan: Plan,
}

pub(super) struct PlanWriter {
    spool: Spool,
    buffer: Vec<u8>,
}

impl PlanWriter {
    pub(super) fn new(undo: &Undo<'_>, plan: &Plan) -> Self {
        let header = Header { scope: Scope::new(undo), plan: plan.clone() };
        let mut buffer = MAGIC.to_vec();
        push_record(&mut buffer, &0_u64.to_le_bytes());
        push_record(&mut buffer, &serde_json::to_vec(&header).expect("strings and numbers always serialize"));
        Self { spool: Spool::new(undo), buffer }
    }

    pub(super) fn push(&mut self, mut step: Step) -> Result<()> {
        if !step.action.writes() {
            step.value.clear();
        }
        push_record(&mut self.buffer, &postcard::to_vec(&step)?);
        if self.buffer.len() >= WRITE_BUFFER_BYTES {
            self.spool.append(&self.buffer)?;
            self.buffer.clear();
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<PlanFile> {
        push_record(&mut self.buffer, &[]);
        self.spool.append(&self.buffer)?;
        let published =
            self.spool.publish().and_then(|(backing, length, path)| PlanFile::read(backing, length, path));
        published.context(
            "cannot save the plan, so nothing was changed (use --plan-dir to choose another directory)",
        )
    }
}

#[derive(Clone)]
pub(super) struct PlanFile {
    backing: Rc<Backing>,
    length: u64,
    /// `None` if the plan is only in memory.
    path: Option<PathBuf>,
    header: Header,
    first_step_offset: u64,
    /// The number of steps that earlier runs have finished.
    pub(super) finished: u64,
}

impl fmt::Display for PlanFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.path {
            Some(path) => f.write_str(&printable(&path.to_string_lossy())),
            None => f.write_str("memory"),
        }
    }
}

impl PlanFile {
    /// Returns the plans that earlier runs have left for this cluster and selection.
    pub(super) fn list(undo: &Undo<'_>) -> Vec<Self> {
        let scope = Scope::new(undo);
        let mut plans = Vec::new();
        for path in storage::saved_plans(undo) {
            match Self::open(&path) {
                Ok(plan) if plan.header.scope == scope => plans.push(plan),
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    say!("warning: ignoring the plan {}: {error}", printable(&path.to_string_lossy()));
                }
                _ => {}
            }
        }
        plans
    }

    /// Deletes a finished plan, the plans that it supersedes, and plans that can be rebuilt from the continuous backup.
    /// Any other plan was built from the MVCC history and is kept, because after a compaction it may hold the only copy
    /// of its values.
    pub(super) fn remove_finished(undo: &Undo<'_>, finished: &Plan) {
        if !undo.request.should_apply {
            return;
        }
        for file in Self::list(undo) {
            let plan = file.plan();
            let is_covered = plan.revision == finished.revision && plan.as_of <= finished.as_of;
            if !is_covered && !plan.is_from_backup() {
                say!(
                    "note: {file} contains the plan of an unfinished undo to revision {}; delete the file if you \
                     no longer need it",
                    plan.revision
                );
            } else if let Some(Err(error)) = file.path.as_ref().map(fs::remove_file) {
                say!("warning: cannot delete {file}, which contains stored values: {error}");
            }
        }
    }

    fn open(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(path).or_else(|_| File::open(path))?;
        let length = file.metadata()?.len();
        Self::read(Backing::File(file), length, Some(path.to_owned()))
    }

    fn read(backing: Backing, length: u64, path: Option<PathBuf>) -> io::Result<Self> {
        let mut magic = [0; MAGIC.len()];
        backing.read_at(&mut magic, 0)?;
        if magic != *MAGIC {
            return Err(io::Error::other("unknown file format; use the kvctl release that wrote the file"));
        }
        let progress =
            read_record(&backing, length, PROGRESS_OFFSET).ok().and_then(|bytes| bytes.try_into().ok());
        let header = read_record(&backing, length, HEADER_OFFSET)?;
        Ok(Self {
            backing: Rc::new(backing),
            length,
            path,
            first_step_offset: HEADER_OFFSET + RECORD_HEAD_BYTES + header.len() as u64,
            header: serde_json::from_slice(&header)?,
            finished: progress.map_or(0, u64::from_le_bytes),
        })
    }

    pub(super) const fn plan(&self) -> &Plan {
        &self.header.plan
    }

    /// Treats deletes up to `revision` as changes to undo rather than as conflicts. Also resets the progress, in case a
    /// restored key was deleted again.
    pub(super) const fn include_deletes_through(&mut self, revision: u64) {
        if self.header.plan.checked_through < revision {
            self.header.plan.checked_through = revision;
        }
        self.finished = 0;
    }

    pub(super) const fn is_durable(&self) -> bool {
        self.path.is_some()
    }

    /// Whether the plan matches the revisions in `request`.
    pub(super) fn matches_request(&self, request: &Request) -> bool {
        let as_of_matches = match request.as_of {
            Some(AsOf::Revision(as_of)) => as_of == self.plan().as_of,
            Some(AsOf::Time(_)) => false,
            Some(AsOf::Now) | None => true,
        };
        as_of_matches && request.point.revision() == Some(self.plan().revision)
    }

    /// Records progress, so that a rerun does not restore a key that a client has since deleted. A failure is
    /// tolerated, because the writes are conditional.
    pub(super) fn save_progress(&self, finished: u64) {
        let mut record = Vec::new();
        push_record(&mut record, &finished.max(self.finished).to_le_bytes());
        _ = self.backing.write_at(&record, PROGRESS_OFFSET);
    }

    /// Reads the steps in order, marking finished ones as skipped. An in-memory plan is freed as it is read, so that a
    /// node in the same container can use that memory for the restored values.
    pub(super) fn steps(&self) -> impl Iterator<Item = Result<Step>> + use<> {
        let plan = self.clone();
        let mut offset = self.first_step_offset;
        (0..).map_while(move |index: u64| {
            let mut step = plan.read_step(&mut offset).transpose()?;
            if let Ok(step) = &mut step
                && index < plan.finished
                && step.action.writes()
            {
                step.action = Action::Changed;
            }
            plan.backing.release_before(offset);
            Some(step)
        })
    }

    /// Returns the offset of each step, for [`step_at`](Self::step_at).
    pub(super) fn offsets(&self) -> Result<Vec<u64>> {
        let mut offsets = Vec::new();
        let mut next = self.first_step_offset;
        loop {
            let offset = next;
            match self.read_step(&mut next)? {
                Some(_) => offsets.push(offset),
                None => return Ok(offsets),
            }
        }
    }

    pub(super) fn step_at(&self, mut offset: u64) -> Result<Step> {
        self.read_step(&mut offset)?.with_context(|| format!("the plan in {self} has changed"))
    }

    /// Reads the step at `offset`, and advances the offset. Returns `None` at the end.
    fn read_step(&self, offset: &mut u64) -> Result<Option<Step>> {
        let context = || {
            format!(
                "cannot read the plan in {self} at byte {offset} (to create a new plan, move the file \
                 elsewhere)"
            )
        };
        let payload = read_record(&self.backing, self.length, *offset).with_context(context)?;
        if payload.is_empty() {
            return Ok(None);
        }
        let step =
            postcard::from_bytes(&payload).ok().context("the step is invalid").with_context(context)?;
        *offset += RECORD_HEAD_BYTES + payload.len() as u64;
        Ok(Some(step))
    }
}

/// The checksum covers the length, so that zeroed bytes cannot pass for the end marker.
fn checksum(payload: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&(payload.len() as u32).to_le_bytes());
    hasher.update(payload);
    hasher.finalize().to_le_bytes()
}

fn push_record(buffer: &mut Vec<u8>, payload: &[u8]) {
    buffer.extend((payload.len() as u32).to_le_bytes());
    buffer.extend(checksum(payload));
    buffer.extend_from_slice(payload);
}

fn read_record(backing: &Backing, file_length: u64, offset: u64) -> io::Result<Vec<u8>> {
    let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt");
    let available = file_length.checked_sub(offset + RECORD_HEAD_BYTES).ok_or_else(corrupt)?;
    let mut head = [[0; 4]; 2];
    backing.read_at(head.as_flattened_mut(), offset)?;
    let [length, expected] = head;
    let length = u32::from_le_bytes(length);
    if u64::from(length) > available {
        return Err(corrupt());
    }
    let mut payload = vec![0; length as usize];
    backing.read_at(&mut payload, offset + RECORD_HEAD_BYTES)?;
    if checksum(&payload) != expected {
        return Err(corrupt());
    }
    Ok(payload)
}
