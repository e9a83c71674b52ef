//! Test tools: a simulated cluster, the safety rules, and conformance suites for this crate's traits.

/// Defines an enum of requirements. Each variant's text is both its doc comment and its `Display` output.
macro_rules! rules {
    ($(#[$attribute:meta])* $rules:ident { $($name:ident: $text:literal,)* }) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum $rules {
            $(#[doc = $text] $name,)*
        }

        impl std::fmt::Display for $rules {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(match self {
                    $(Self::$name => $text,)*
                })
            }
        }
    };
}

pub mod chart;
pub mod cluster;
pub mod dice;
pub mod explore;
mod fuse;
pub mod hash;
pub mod log_store_suite;
pub mod replay;
pub mod rules;
pub mod shrink;
pub mod sim_fs;
pub mod sim_log;
pub mod sim_snapshots;
pub mod snapshot_store_suite;
pub mod state_machine_suite;
pub mod suite;
pub mod transport_suite;
pub mod world;

pub use sim_fs::SimFs;

use crate::block::{Block, BlockBuilder, EntryKind};
use crate::types::EntryId;

fn single_entry_block(id: EntryId, kind: EntryKind, payload: &[u8]) -> Block {
    let mut builder = BlockBuilder::new();
    builder.push(kind, &[payload]);
    builder.finish(id.index, id.term).expect("one entry")
}
