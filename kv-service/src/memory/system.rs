//! The kernel's view of this process's memory. `kvctl` needs the measurements too, so they live in kv-client.

pub(crate) use kv_client::internal::system_memory::{
    Cgroup, Charges, available, is_on_tmpfs, limit, limit_in, resident,
};

/// The minimum spare memory for using huge pages, which speed up writes but waste memory.
pub(super) const HUGE_PAGE_BYTES: u64 = 512 << 20;

/// Disables transparent huge pages. With them, a small block can occupy 2 MiB, and the kernel repopulates ranges that the
/// allocator has released.
pub(super) fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot turn off huge pages");
    }
}
