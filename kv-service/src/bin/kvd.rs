//! `kvd`: a node of the replicated key-value store.

use std::process::ExitCode;

/// The program uses mimalloc because each put allocates and frees several small blocks, often on
/// different threads. If the kernel allows it, mimalloc also keeps the heap in huge pages.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // By default, mimalloc returns only whole huge pages, so each small block that stays would keep 2 MiB. The unit is KiB.
    if mimalloc::option_get(mimalloc::sys::mi_option_arena_purge_min_size) == 0 {
        mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_min_size, 64);
    }
    kv_service::kvd_main()
}
