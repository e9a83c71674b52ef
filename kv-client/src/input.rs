//! Lenient parsing of arguments, passwords and text files, shared by `kvctl` and `kvd`.

pub mod arguments;
pub mod password;
pub mod size;
pub mod text;
pub mod units;
