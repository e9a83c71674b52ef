//! A tutorial that builds, tests, upgrades and operates a replicated application.
//!
//! [database]: database
//! [compare-databases]: database#compare-the-replicas
//! [benchmarks]: #elsewhere-in-the-repository
//! [startup]: #elsewhere-in-the-repository
//! [evidence]: #elsewhere-in-the-repository
//! [preferred]: #elsewhere-in-the-repository
//! [retention]: #elsewhere-in-the-repository
//! [certificates]: #elsewhere-in-the-repository
//! [shared_port]: #elsewhere-in-the-repository
//! [gfs_master]: #elsewhere-in-the-repository
//! [go_live]: #elsewhere-in-the-repository
//! [protobuf]: #elsewhere-in-the-repository
//! [examples]: #elsewhere-in-the-repository
//!
// The pages are symlinks into the repository's `docs`, which `cargo package` replaces with copies. Rustdoc uses the first
// definition of a link, so the definitions in this file replace the pages' own.
#![doc = include_str!("../docs/library.md")]
//!
//! ## Elsewhere in the repository
//!
//! Links to the server's manual and to example programs lead here, because rustdoc does not include those files.
//!
//! | topic | path in the repository |
//! |---|---|
//! | benchmarks | `docs/performance.md` |
//! | tests | `docs/evidence.md` |
//! | cluster membership and preferred leaders | `docs/members-reference.md` |
//! | log retention | `docs/sizing.md` |
//! | certificates | `docs/security.md` |
//! | examples, including `shared_port`, `on_disk`, `protobuf`, `gfs_master` and `go_live` | `kv-service/examples` |

pub mod database {
    //! A tutorial that replicates SQLite.
    //!
    //! [guide]: crate::replica::guide
    //! [bank]: crate::replica::guide#run-three-replicas
    //! [comparison]: crate::replica::guide#different-states
    //! [upgrade]: crate::replica::guide#upgrade-the-application
    //! [backups]: crate::replica::guide#backups-and-disaster-recovery
    //! [sessions]: crate::replica::guide#sessions-and-leader-tasks
    //! [encoding]: crate::replica::guide#choose-the-encoding
    //! [log]: crate::replica::guide#large-states
    //! [on_disk]: crate::replica::guide#elsewhere-in-the-repository
    //!
    #![doc = include_str!("../docs/library-database.md")]
}
