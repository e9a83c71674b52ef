//! The fuzz target `hpack`.
#![no_main]

use kv_service::fuzz::Target;

fuzz::target!(Target::HPACK.check, Target::HPACK.seeds);
