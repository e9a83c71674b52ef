//! Reads input as people write it, for the programs `kvctl` and `kvd`.

pub mod arguments;
pub mod password;
pub mod text;
pub mod units;
