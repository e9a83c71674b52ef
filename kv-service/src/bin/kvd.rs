//! `kvd`: a node of the replicated key-value store.

use std::process::ExitCode;

/// The program uses mimalloc because each put allocates and frees several small blocks, often on
/// different threads. If the kernel allows it, mimalloc also keeps the heap in huge pages.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Return free memory to the OS in units of 64 KiB. By default, mimalloc releases only whole huge pages, so one
    // small live block would pin 2 MiB.
    if mimalloc::option_get(mimalloc::sys::mi_option_arena_purge_min_size) == 0 {
        mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_min_size, 64);
    }
    kv_service::internal::kvd_main()
}
