//! Formats restore points. The time parser is shared with `kvctl`.

pub(crate) use kv_client::internal::time::*;

use crate::store::journal::HistoryPoint;

pub(crate) fn display_restore_point(point: HistoryPoint) -> String {
    format!("revision {} at {}", point.revision, Time(point.time_ms))
}
