//! Stores a value with postcard.

use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Stored<T>(pub(crate) T);
