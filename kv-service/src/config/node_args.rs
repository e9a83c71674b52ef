//! Node settings that are parsed but not yet validated. Validation is a separate step so that `kvd run` can set up
//! logging first, and so that `kvd config` can print an invalid configuration.

use std::path::Path;

use kv_client::input::arguments::innermost;
use raft_core::configuration::Member;

use super::sources::Sources;
use super::{
    Config, ConfigError, ExtraSettings, LogFormat, NetworkConfig, NodeConfig, RunArgs, Settings, effective,
    etcd,
};
use crate::node::remedies::RemedyTexts;

/// Minimum quota in bytes, equal to the overhead that the store charges per key.
const MIN_QUOTA: u64 = 100;

#[derive(Debug)]
pub(crate) struct NodeArgs {
    pub(super) run: Box<RunArgs>,
    pub(super) extra: ExtraSettings,
    pub(super) purpose: Purpose,
    pub(super) memory_warning: Option<String>,
}

/// What the subcommand uses the node settings for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Run,
    Show,
    /// A restore or a recovery.
    Repair,
}

pub(crate) struct LoggingConfig<'a> {
    pub(crate) filter: &'a str,
    pub(crate) format: LogFormat,
    pub(crate) outputs: &'a [String],
}

pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) peer_address: String,
    pub(crate) client_address: String,
}

impl NodeArgs {
    pub(crate) fn dir(&self) -> &Path {
        &self.run.settings.folder.dir
    }

    /// Returns the node's name and advertised addresses. Values not set explicitly come from `previous`, if given.
    pub(crate) fn identity(&self, sources: &Sources, previous: Option<&Member>) -> Identity {
        let settings = &self.run.settings;
        let flags = innermost(&sources.matches);
        let mut identity = Identity {
            name: settings.name.clone(),
            peer_address: settings.advertise_peer.as_ref().unwrap_or(&settings.peer).reachable().to_string(),
            client_address: settings
                .advertise_client
                .as_ref()
                .unwrap_or(&settings.client)
                .reachable()
                .to_string(),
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
    pub(crate) fn resolve(&self, sources: &Sources) -> Result<NodeConfig, String> {
        let config = check(self.run.settings.clone(), &self.extra, self.purpose, sources)?;
        Ok(NodeConfig::resolve(config, &self.extra))
    }

    pub(crate) fn logging(&self) -> LoggingConfig<'_> {
        let settings = &self.run.settings;
        LoggingConfig { filter: &settings.log, format: settings.log_format, outputs: &self.extra.log_to }
    }

    /// Selects kvd or etcd command names for the advice in error messages.
    pub(crate) const fn remedy_texts(&self) -> &'static RemedyTexts {
        if self.extra.etcd_membership { RemedyTexts::ETCD } else { RemedyTexts::KVD }
    }

    pub(crate) fn warnings(&self, sources: &Sources) -> Vec<String> {
        let mut warnings = sources.warnings();
        warnings.extend(self.memory_warning.clone());
        warnings
    }

    /// The output of `kvd config`. `config` is `None` if the settings are invalid.
    pub(crate) fn render_effective(&self, sources: &Sources, config: Option<&NodeConfig>) -> String {
        effective::render(sources, &self.extra, config)
    }
}

pub(super) fn check(
    settings: Settings,
    extra: &ExtraSettings,
    purpose: Purpose,
    sources: &Sources,
) -> Result<Config, String> {
    // `kvd config` skips this check because it runs while etcd is still up. With `--etcd-folder`, the directory is
    // checked at startup instead.
    if purpose != Purpose::Show && !extra.etcd_folder {
        etcd::directory::reject_foreign_data(&settings.folder.dir)?;
    }
    cross_validate(settings, extra).map_err(|error| match purpose {
        Purpose::Run if sources.is_etcd() => {
            format!("{error}; kvd etcd --help shows the etcd flag for each setting")
        }
        Purpose::Run => format!("{error}; kvd config shows where each setting comes from"),
        Purpose::Show | Purpose::Repair => error,
    })
}

/// Validates the settings and builds the `Config`. The minimum quota is enforced here instead of in `Config`, so that
/// tests can give an embedded node a smaller quota.
fn cross_validate(settings: Settings, extra: &ExtraSettings) -> Result<Config, String> {
    let quota = settings.quota.bytes();
    if quota < MIN_QUOTA {
        let example = if quota == 0 { 8 } else { quota };
        return Err(format!(
            "--quota is {quota} bytes, which is too small for one key (expected a size with a unit, such as \
                 {example}GiB or {example}MiB)"
        ));
    }
    let found = settings.request_memory;
    let least = extra.request_limits().message_bytes();
    if extra.max_request_bytes.is_some() && found.bytes() < least as u64 {
        return Err(ConfigError::RequestMemory { found, least }.to_string());
    }
    let config = Config::validated(settings, extra.etcd_membership).map_err(|error| error.to_string())?;
    NetworkConfig::resolve(&config, &extra.listen).plan().map_err(|error| error.to_string())?;
    Ok(config)
}
