//! Node settings that are parsed but not yet validated. Validation is a separate step so that `kvd run` can set up
//! logging first, and so that `kvd config` can print an invalid configuration.

use std::path::Path;

use clap::{ArgMatches, Args};
use kv_client::internal::input::arguments::innermost;
use raft_core::configuration::Member;

use super::cli::FileArg;
use super::sources::Sources;
use super::time::{self, Time};
use super::{Config, ConfigError, RestoreArgs, Settings, effective, etcd, memory};
use crate::node::bootstrap::RemedyTexts;
use crate::remedies;

#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    file: FileArg,
    #[command(flatten)]
    pub(crate) settings: Settings,
    #[arg(skip = Purpose::Run)]
    pub(super) purpose: Purpose,
}

/// What the subcommand uses the node settings for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Run,
    Show,
    Preflight,
    /// A restore or a recovery.
    Repair,
}

pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) peer_address: String,
    pub(crate) client_address: String,
}

impl NodeArgs {
    pub(crate) fn dir(&self) -> &Path {
        &self.settings.dir
    }

    pub(crate) fn is_preflight(&self) -> bool {
        self.purpose == Purpose::Preflight
    }

    /// Adds what `clap` cannot derive from the flags.
    pub(super) fn complete(&mut self, purpose: Purpose, sources: &Sources) -> Result<(), String> {
        self.purpose = purpose;
        self.settings.has_history_size = sources.is_set("history_size");
        self.settings.has_name = sources.is_set("name");
        self.settings.check_values()
    }

    /// Like [`complete`](Self::complete), for `kvd snapshot restore` with its own flags `args`.
    pub(super) fn complete_restore(
        &mut self,
        args: &mut RestoreArgs,
        sources: &Sources,
    ) -> Result<(), String> {
        let given = self.settings.clone();
        // A restore opens no port and starts no node, so the other settings have no effect.
        self.settings = Settings {
            join_existing: given.join_existing,
            machines: given.machines,
            machine: given.machine,
            advertise_client: given.advertise_client,
            advertise_peer: given.advertise_peer,
            ..Settings::new(given.name, given.dir, given.client, given.peer, given.join)
        };
        self.complete(Purpose::Repair, sources)?;
        args.apply(&mut self.settings, |id| sources.is_set(id))?;
        // An upgrade trial can still be rolled back, so do not nest the data in a `member` subdirectory, which the previous
        // release cannot open.
        args.nests &= !given.upgrade_trial;
        check_absolute_time(args, innermost(&sources.matches))
    }

    /// Returns the node's name and advertised addresses. Values not set explicitly come from `previous`, if given.
    pub(crate) fn identity(&self, sources: &Sources, previous: Option<&Member>) -> Identity {
        let mut settings = self.settings.clone();
        if previous.is_none() {
            // Without a place in the list, the member gets the default name and addresses.
            _ = settings.place_among_machines();
        }
        let flags = innermost(&sources.matches);
        let mut identity = Identity {
            name: settings.name.clone(),
            peer_address: settings.peer_address().reachable().to_string(),
            client_address: settings.client_address().reachable().to_string(),
        };
        let Some(previous) = previous else { return identity };
        let is_set = |id: &str| flags.contains_id(id) && sources.is_set(id);
        if !is_set("name") {
            identity.name.clone_from(&previous.name);
        }
        let has_peer = is_set("peer") && !settings.peer.is_unspecified();
        if !has_peer && !is_set("advertise_peer") && !is_set("initial_advertise_peer_urls") {
            identity.peer_address.clone_from(&previous.peer_address);
        }
        let has_client = is_set("client") && !settings.client.is_unspecified();
        if !has_client && !is_set("advertise_client") {
            identity.client_address.clone_from(&previous.client_address);
        }
        identity
    }

    /// Checks that the settings are valid in combination. The error is the message for the operator.
    pub(crate) fn resolve(&self, sources: &Sources) -> Result<Config, String> {
        let settings = &self.settings;
        // `kvd config` skips this check because it runs while etcd is still up. With `--etcd-folder`, the directory is
        // checked at startup instead.
        if matches!(self.purpose, Purpose::Run | Purpose::Repair) && !settings.etcd_folder {
            etcd::directory::reject_foreign_data(&settings.dir)?;
        }
        Config::resolve(settings.clone(), memory::limit(settings)).map_err(|error| match self.purpose {
            Purpose::Run if sources.is_etcd() => {
                format!("{error}; kvd etcd --help shows the etcd flag for each setting")
            }
            Purpose::Run => format!("{error}; kvd config shows where each setting comes from"),
            Purpose::Show | Purpose::Preflight | Purpose::Repair => error.to_string(),
        })
    }

    /// Whether the node cannot tell which machine it is. DNS or the network may just not be up yet.
    pub(crate) fn lacks_route(&self) -> bool {
        self.settings.clone().place_among_machines() == Err(ConfigError::NoRouteToMachines)
    }

    /// Whether this machine is missing from `--machines`, so that those machines would not contact it.
    pub(crate) fn is_unlisted(&self) -> bool {
        let mut settings = Settings { join_existing: false, ..self.settings.clone() };
        settings.place_among_machines().is_ok() && settings.join_existing
    }

    /// Selects kvd or etcd command names for the advice in error messages.
    pub(crate) const fn remedy_texts(&self) -> &'static RemedyTexts {
        if self.settings.etcd_membership { remedies::ETCD } else { remedies::KVD }
    }

    pub(crate) fn warnings(&self, sources: &Sources) -> Vec<String> {
        let mut warnings = sources.warnings();
        warnings.extend(memory::warning(&self.settings));
        warnings
    }

    /// The output of `kvd config`. `config` is `None` if the settings are invalid.
    pub(crate) fn render_effective(&self, sources: &Sources, config: Option<&Config>) -> String {
        effective::render(sources, &self.settings, config)
    }
}

/// Rejects a relative time such as "20m ago" in a multi-member restore, because each member would resolve it differently.
fn check_absolute_time(restore: &RestoreArgs, flags: &ArgMatches) -> Result<(), String> {
    let is_relative = flags
        .get_raw("to_time")
        .into_iter()
        .flatten()
        .any(|text| time::parse_age(&text.to_string_lossy()).is_some());
    match restore.moment.to_time.filter(|_| is_relative && restore.members.len() > 1) {
        None => Ok(()),
        Some(time) => Err(format!(
            "--to-time is relative to the current time, so each member would restore a different point in time: use --to-time {} on all \
             members",
            Time::from_system_time(time)
        )),
    }
}
