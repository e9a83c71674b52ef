//! The fuzz target `entries`.
#![no_main]

use kv_service::fuzz::Target;

fuzz::target!(Target::ENTRIES.check, Target::ENTRIES.seeds);
