//! Checks that each point-in-time restore produced exactly the requested state.
//!
//! A restore to time T must contain every revision that a client saw before T, and no write that began after T. A
//! restore may fail only if the backup target does not list the requested point as restorable.

use std::time::Duration;

use crate::record::{Pairs, Record, Restore, RestorePoint, apply_changes, describe, difference};

/// Timestamps have millisecond resolution, and come from two different clocks.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(5);

pub(super) fn judge(record: &Record) -> Vec<String> {
    let violation = |restore: &Restore| {
        Some(format!("the restore of {:?} {}", restore.point, check(restore, record).err()?))
    };
    record.restores.iter().filter_map(violation).collect()
}

fn check(restore: &Restore, record: &Record) -> Result<(), String> {
    let (revision, pairs) = match &restore.result {
        Ok((revision, pairs)) => (*revision, pairs),
        Err(error) if restore.is_listed => {
            return Err(format!("failed, although the target lists it: {error}"));
        }
        Err(_) => return Ok(()),
    };
    let history =
        record.history.get(..revision as usize).ok_or(format!("produced the unknown revision {revision}"))?;
    let mut expected = Pairs::new();
    history.iter().for_each(|changes| apply_changes(&mut expected, changes));
    if *pairs != expected {
        return Err(format!("differs from revision {revision}: {}", describe(&difference(&expected, pairs))));
    }
    let time = match restore.point {
        RestorePoint::Revision(wanted) if wanted == revision => return Ok(()),
        RestorePoint::Revision(_) => return Err(format!("has revision {revision}")),
        RestorePoint::Time(time) => time,
    };
    for call in &record.calls {
        let Some(seen) = call.revision() else { continue };
        if call.ended + CLOCK_TOLERANCE < time && seen > revision {
            return Err(format!("ends with revision {revision}, and lacks {call}"));
        }
        if call.began > time + CLOCK_TOLERANCE && call.has_changed() && seen <= revision {
            return Err(format!("ends with revision {revision}, and includes the later write {call}"));
        }
    }
    Ok(())
}
