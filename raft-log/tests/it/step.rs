//! The steps of the scripts that [`World`](crate::world::World) runs.

/// One step of a script. In the comments below, `n` is the first field of the variant.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// Starts a new term and votes in it.
    Vote,
    /// Appends the given number of entries. The second value is the size of each payload in bytes.
    Append(u64, usize),
    /// Appends a configuration entry.
    Configure,
    /// Starts a new term, whose leader replaces the last `n` entries by one entry.
    Overwrite(u64),
    /// Removes the last `n` entries.
    Truncate(u64),
    /// Publishes a snapshot whose last entry is `n` entries after the end of the log. Then resets the log to
    /// start after the snapshot, and appends one entry.
    Reset(u64),
    /// Publishes a snapshot that covers all but the last `n` entries. The log may remove the covered entries.
    Compact(u64),
    /// Publishes a snapshot like `Compact`, but compacts nothing. From then on, the log is opened with `open_recent`.
    Cover(u64),
    /// Runs the log until it is idle.
    Settle,
    /// Runs the log until it is idle, and then writes a mark (an empty batch that records earlier batches as
    /// durable).
    Mark,
    /// Flips a bit in the payload of the entry that is `n` entries before the last entry. The batch of this
    /// entry and a later batch must be durable. Otherwise the corruption looks like an incomplete write.
    CorruptPayload(u64),
    /// Like `CorruptPayload`, but corrupts the tables (`true`) or the header (`false`) of the entry's batch.
    CorruptBatch(u64, bool),
    /// Reads all entries, and repairs the corrupt ones with `Write::fill`.
    Repair,
    /// Rewrites the last `n` entries with `Write::fill`, whether they are corrupt or not.
    Fill(u64),
    /// Calls `SegmentedLog::prepare` the given number of times, which removes old segments and creates the
    /// next one.
    Prepare(u64),
    /// Fills the disk. From then on, writes may have to wait for disk space.
    FillDisk,
    FreeDisk,
    /// Closes the log and opens it again.
    Reopen,
}
