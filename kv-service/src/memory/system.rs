//! The kernel's view of this process's memory. `kvctl` needs the measurements too, so they live in kv-client.

pub(crate) use kv_client::system_memory::{
    Cgroup, Charges, available, is_on_tmpfs, limit, limit_in, resident,
};

/// Huge pages make writes faster, and cost too much once a process has less than this to spare.
pub(super) const HUGE_PAGE_BYTES: u64 = 512 << 20;

/// With huge pages, a small block takes 2 MiB, and the kernel fills the gaps that the allocator has returned.
pub(super) fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot turn off huge pages");
    }
}
