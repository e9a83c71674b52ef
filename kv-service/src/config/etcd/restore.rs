//! The flags of `etcdutl snapshot restore`, which `kvd snapshot restore` takes too.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::cluster::{self, ADVERTISE_PEER_URLS, DEFAULT_TOKEN, INITIAL_CLUSTER, Members};
use super::flag_values::FlagValues;
use super::table;
use crate::config::{RestorePointArgs, Settings};

#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub(crate) struct VerifyArgs {
    /// Accept an etcd snapshot without a valid hash, such as a copy of member/snap/db. A kvd backup is always checked
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set,
          default_value_t = false, default_missing_value = "true")]
    pub skip_hash_check: bool,
}

/// The flags of `kvd snapshot restore` that are not settings of a node.
#[derive(Clone, Debug, Default, Args)]
#[command(about = None, long_about = None, next_help_heading = "Restore options")]
#[non_exhaustive]
pub(crate) struct RestoreArgs {
    /// How to check the file.
    #[command(flatten)]
    pub verify: VerifyArgs,
    /// Data directory, overriding --dir. This flag and the --initial-… flags select etcdutl's defaults: the name
    /// "default" and the directory NAME.etcd
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// All members of the new cluster. Restore the same file on each of them [default: only this node]
    #[arg(long, value_name = "NAME=URL,…")]
    initial_cluster: Option<String>,
    /// Token that all members of the new cluster must share
    #[arg(long, value_name = "TEXT", default_value = DEFAULT_TOKEN)]
    pub initial_cluster_token: String,
    /// Peer URLs of this node [default: localhost, port 2380]
    #[arg(long, value_name = "URL,…")]
    initial_advertise_peer_urls: Option<String>,
    /// Advance the revision by exactly this amount. Use it for an etcd snapshot if clients have seen newer revisions.
    /// Requires --mark-compacted
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub bump_revision: u64,
    /// Compact the history up to the new revision. Requires --bump-revision
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set,
          default_value_t = false, default_missing_value = "true")]
    mark_compacted: bool,
    /// Keep the revisions and history of a kvd backup. Fencing tokens then repeat, unless the old cluster took no write
    /// after the backup
    #[arg(long, conflicts_with_all = ["bump_revision", "salvage"])]
    pub keep_revisions: bool,
    /// Restore only the latest revision. This saves memory in the new cluster, and during a restore from a file
    #[arg(long)]
    pub without_history: bool,
    /// Salvage a corrupt data directory: restore its newest intact snapshot and its log up to the corruption, and print
    /// which data is lost. Use this only if no healthy member or backup has the data
    #[arg(long, conflicts_with_all = ["to_revision", "to_time"])]
    pub(crate) salvage: bool,
    /// Keep restored leases from expiring for this long after startup, or until they are renewed. For use with kvctl
    /// import --keep-revisions
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
    pub hold_leases: Duration,
    /// Ignored: kvd keeps its log in the data directory
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<String>,
    /// Ignored: the store is in memory
    #[arg(long, value_name = "BYTES")]
    initial_memory_map_size: Option<u64>,
    /// The restore point of a continuous backup.
    #[command(flatten)]
    pub moment: RestorePointArgs,
    /// The name and peer address of each member of the new cluster. Empty unless `etcdutl` flags are used.
    #[arg(skip)]
    pub members: Vec<(String, String)>,
    /// Whether to put the data in a `member` subdirectory, as `kvd etcd` does for a new node.
    #[arg(skip)]
    pub nests: bool,
}

impl RestoreArgs {
    /// Applies the `etcdutl` flags to `settings`. `is_set` reports whether a kvd setting was set explicitly.
    pub(in crate::config) fn apply(
        &mut self,
        settings: &mut Settings,
        is_set: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        if self.mark_compacted != (self.bump_revision > 0) {
            return Err(
                "--bump-revision and --mark-compacted must be used together: set both or neither".into()
            );
        }
        let has_urls = self.initial_cluster.is_some() || self.initial_advertise_peer_urls.is_some();
        if !has_urls && self.data_dir.is_none() && !is_set("initial_cluster_token") {
            return Ok(());
        }
        let scheme =
            if self.initial_cluster.iter().any(|list| list.contains("=https:")) { "https" } else { "http" };
        // Ignore a wildcard listen address, which container images set through the environment. A restore opens no ports.
        let listen_address = Some(&settings.peer).filter(|peer| is_set("peer") && !peer.is_unspecified());
        let peer = settings.advertise_peer.as_ref().or(listen_address);
        let peer_urls =
            self.initial_advertise_peer_urls.clone().or(peer.map(|peer| format!("{scheme}://{peer}")));
        let name = is_set("name").then(|| settings.name.clone());
        let mut values = FlagValues::default();
        for (flag, text) in
            [("name", &name), (ADVERTISE_PEER_URLS, &peer_urls), (INITIAL_CLUSTER, &self.initial_cluster)]
        {
            if let Some((flag, text)) = table::find(flag).zip(text.as_ref()) {
                values.set(flag, text, format!("flag --{}", flag.name))?;
            }
        }
        let Members { local_urls: own, others } = Members::read(&values, false)?;
        settings.name = cluster::name(&values).to_owned();
        if self.data_dir.is_some() || !is_set("dir") {
            settings.dir = self.data_dir.clone().unwrap_or_else(|| cluster::dir(&values).into());
        }
        settings.advertise_client.get_or_insert_with(|| settings.client.reachable());
        self.nests = self.data_dir.is_some();
        let address = own[0].address();
        settings.advertise_peer = Some(address.clone());
        (settings.join, settings.join_existing) = (vec![address.clone()], false);
        self.members = others.into_iter().map(|(name, url)| (name, url.address().to_string())).collect();
        self.members.push((settings.name.clone(), address.to_string()));
        self.members.sort();
        Ok(())
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        let log =
            self.wal_dir.as_ref().map(|_| "ignoring --wal-dir: kvd keeps its log in the data directory");
        let map = self
            .initial_memory_map_size
            .map(|_| "ignoring --initial-memory-map-size: the store is in memory");
        log.into_iter().chain(map).map(str::to_owned)
    }
}
