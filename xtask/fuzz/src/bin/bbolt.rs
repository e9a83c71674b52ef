//! The fuzz target `bbolt`.
#![no_main]

use kv_service::fuzz::Target;

fuzz::target!(Target::BBOLT.check, Target::BBOLT.seeds);
