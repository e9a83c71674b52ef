//! What `clap` has no attribute for. A field in `settings` attaches these values to its flag with `#[arg(add = …)]`, and
//! [`Arg::get`] reads them back.

use std::time::Duration;

use clap::Arg;
use clap::builder::ArgExt;

pub(super) const KIB: u64 = 1 << 10;
pub(super) const MIB: u64 = 1 << 20;
pub(super) const GIB: u64 = 1 << 30;

pub(super) const MILLISECOND: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const MINUTE: Duration = Duration::from_mins(1);
pub(super) const HOUR: Duration = Duration::from_hours(1);

/// The values that an operator may well mean, as a number of bytes or a [`Duration`]. A value outside this range probably
/// has the wrong unit, so it gets a warning that suggests the unit that comes closest to `typical`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plausible<T> {
    pub(super) min: T,
    pub(super) typical: T,
    pub(super) max: T,
}

impl ArgExt for Plausible<u64> {}
impl ArgExt for Plausible<Duration> {}

/// The value that `kvd config` shows for a setting that stays `None` or empty when unset, because its consumer applies
/// the default.
#[derive(Clone, Debug)]
pub(super) struct ImplicitDefault(pub(super) String);

impl ArgExt for ImplicitDefault {}

/// What `kvd etcd` does if a setting's `KV_…` environment variable is set. That command is configured in etcd's terms, and
/// the variable may be meant for another command, so most variables have no effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum UnderEtcd {
    /// Ignores the variable with a warning.
    #[default]
    Warn,
    /// Ignores the variable silently, because the container image sets it, or because `kvctl` reads `KV_TLS_…` too.
    Ignore,
    /// Applies the variable, because etcd has no equivalent setting.
    Apply,
    /// Refuses to start, because ignoring the variable would leave a port less protected than intended.
    Refuse,
}

impl ArgExt for UnderEtcd {}

impl UnderEtcd {
    pub(super) fn of(setting: &Arg) -> Self {
        setting.get().copied().unwrap_or_default()
    }
}
