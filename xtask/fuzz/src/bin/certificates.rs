//! The fuzz target `certificates`.
#![no_main]

use raft_net::tls::fuzz::{check, seeds};

fuzz::target!(check, seeds);
