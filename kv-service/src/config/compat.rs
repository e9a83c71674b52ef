//! The names of the first release, as wrappers over the current code. docs/library-upgrading.md lists
//! the names that are not available.
//!
//! Old programs use settings as fields of the arguments, for example `args.name` and `args.dir`. `Deref`
//! leads them to the structs that contain these fields.

use std::ops::{Deref, DerefMut};

use super::{Config, ConfigError, DataDir, RecoverArgs, RunArgs, Settings};

#[doc(hidden)]
impl Deref for RunArgs {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.settings
    }
}

#[doc(hidden)]
impl DerefMut for RunArgs {
    fn deref_mut(&mut self) -> &mut Settings {
        &mut self.settings
    }
}

#[doc(hidden)]
impl Deref for Settings {
    type Target = DataDir;

    fn deref(&self) -> &DataDir {
        &self.folder
    }
}

#[doc(hidden)]
impl DerefMut for Settings {
    fn deref_mut(&mut self) -> &mut DataDir {
        &mut self.folder
    }
}

#[doc(hidden)]
impl Deref for RecoverArgs {
    type Target = DataDir;

    fn deref(&self) -> &DataDir {
        &self.folder
    }
}

#[doc(hidden)]
impl DerefMut for RecoverArgs {
    fn deref_mut(&mut self) -> &mut DataDir {
        &mut self.folder
    }
}

#[doc(hidden)]
impl TryFrom<RunArgs> for Config {
    type Error = ConfigError;

    fn try_from(args: RunArgs) -> Result<Self, ConfigError> {
        Self::try_from(args.settings)
    }
}
