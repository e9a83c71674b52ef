//! Lenient parsing of arguments, passwords and text files, shared by `kvctl` and `kvd`.

pub mod arguments;
pub mod password;
pub mod text;
pub mod units;
