//! The fuzz target `http2`.
#![no_main]

use kv_service::fuzz::Target;

fuzz::target!(Target::HTTP2.check, Target::HTTP2.seeds);
