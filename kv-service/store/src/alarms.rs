//! The cluster's NOSPACE and CORRUPT alarms. The store only records alarms; the service enforces them by refusing requests
//! before they reach the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use kv_client::layout::Reader;
use parking_lot::Mutex;

/// The maximum number of active alarms; any more are ignored. Changing this requires a new cluster version.
const MAX_ALARMS: usize = 64;

/// The alarm type. The discriminants are persisted, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    NoSpace = 1,
    Corrupt = 2,
}

/// An alarm raised for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alarm {
    pub kind: AlarmKind,
    pub member: u64,
    /// Whether the cluster raised the alarm, rather than an operator.
    pub is_automatic: bool,
}

impl Alarm {
    /// Whether the member detected that its data diverges from the majority's.
    pub fn is_divergence(&self) -> bool {
        self.kind == AlarmKind::Corrupt && self.is_automatic
    }

    /// Appends `kind u8 | member u64 | automatic u8`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        out.extend_from_slice(&self.member.to_le_bytes());
        out.push(self.is_automatic.into());
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let kind = match reader.u8()? {
            1 => AlarmKind::NoSpace,
            2 => AlarmKind::Corrupt,
            _ => return None,
        };
        Some(Self { kind, member: reader.u64()?, is_automatic: reader.u8().filter(|flag| *flag <= 1)? == 1 })
    }
}

/// The active alarms, sorted by kind and member.
#[derive(Clone, Debug, Default)]
pub(super) struct Alarms(Vec<Alarm>);

impl Alarms {
    fn search(&self, alarm: Alarm) -> Result<usize, usize> {
        self.0.binary_search_by_key(&(alarm.kind, alarm.member), |known| (known.kind, known.member))
    }

    /// Activates the alarm. If both the cluster and an operator raise it, it counts as the operator's.
    pub(super) fn raise(&mut self, alarm: Alarm) {
        match self.search(alarm) {
            Ok(at) => self.0[at].is_automatic &= alarm.is_automatic,
            Err(at) if self.0.len() < MAX_ALARMS => self.0.insert(at, alarm),
            Err(_) => {}
        }
    }

    /// Deactivates the alarm. Only an operator can clear an alarm that an operator raised.
    pub(super) fn clear(&mut self, alarm: Alarm) {
        if let Ok(at) = self.search(alarm)
            && (self.0[at].is_automatic || !alarm.is_automatic)
        {
            self.0.remove(at);
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.0.iter().for_each(|alarm| alarm.encode(&mut bytes));
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut alarms, mut reader) = (Self::default(), Reader::new(bytes));
        while !reader.rest().is_empty() {
            alarms.raise(Alarm::read(&mut reader)?);
        }
        Some(alarms)
    }
}

/// Publishes the alarms, as of the last applied entry, to other threads.
#[derive(Clone, Debug, Default)]
pub struct SharedAlarms(Arc<Published>);

#[derive(Debug, Default)]
struct Published {
    list: Mutex<Vec<Alarm>>,
    /// One bit per alarm kind, set while an operator's alarm is active.
    manual: AtomicU8,
}

impl SharedAlarms {
    pub fn list(&self) -> Vec<Alarm> {
        self.0.list.lock().clone()
    }

    /// Whether an operator has raised an alarm of this kind.
    pub fn is_manual(&self, kind: AlarmKind) -> bool {
        self.0.manual.load(Ordering::Acquire) & (1 << kind as u8) != 0
    }

    pub(super) fn set(&self, Alarms(alarms): &Alarms) {
        self.0.list.lock().clone_from(alarms);
        let manual = alarms.iter().filter(|alarm| !alarm.is_automatic);
        self.0.manual.store(manual.fold(0, |bits, alarm| bits | (1 << alarm.kind as u8)), Ordering::Release);
    }
}
