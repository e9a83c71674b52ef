//! Checks settings, each alone and in combination, before any file is changed.

use std::time::Duration;

use kv_client::internal::escape::shell_option;
use raft_core::OptionsError;

use super::machines::parse_host;
use super::{Address, ByteSize, ListenError, Location, RequestLimits, Settings, port_zero};
use crate::limits::MAX_REQUEST_FRAME_BYTES;
use crate::store::bcrypt::{self, MAX_COST, MIN_COST, clamp_cost};

const MAX_THREADS: u64 = 1024;

/// Minimum quota in bytes, equal to the overhead that the store charges per key.
const MIN_QUOTA: u64 = 100;

/// Why a node's configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("--name is empty (expected a name that is unique in the cluster)")]
    EmptyName,
    #[error(
        "{advertised} is {address}, which other machines cannot connect to: add --advertise-{port} with an address that \
         they can reach"
    )]
    Unreachable { advertised: &'static str, port: &'static str, address: Address },
    #[error(
        "--join is missing: list the peer addresses of all nodes that form the cluster. For a single-node \
         cluster, use {}",
        shell_option("--join", .own.as_str())
    )]
    NoJoinList { own: Address },
    #[error(
        "--join lists {} but not this node's peer address, {own}: use the same list on all nodes that form a new \
         cluster. To join an existing cluster, add --join-existing",
        list(.join)
    )]
    NotInJoinList { join: Vec<Address>, own: Address },
    #[error(
        "--join lists only {own}, which is this node, but --join-existing needs the address of an existing member"
    )]
    JoinListsOnlyThisNode { own: Address },
    #[error("--join lists {address} twice: remove the duplicate")]
    JoinedTwice { address: Address },
    #[error(
        "--machines lists several addresses of this machine ({own}): list each machine once, or choose one with \
         --machine"
    )]
    SeveralMachines { own: String },
    #[error(
        "this machine is not among --machines, and has no route to any of them: check the network and DNS, or set \
         --machine"
    )]
    NoRouteToMachines,
    #[error(transparent)]
    Raft(#[from] OptionsError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("{0}")]
    Value(String),
    #[error("--tls-ca, --tls-cert and --tls-key must be used together, but {missing} is missing")]
    IncompleteTls { missing: &'static str },
    #[error("{flag} is 0 (expected at least 1)")]
    Zero { flag: &'static str },
    #[error(
        "--request-memory is {found}, but must be at least {least} B to hold the largest allowed request"
    )]
    RequestMemory { found: ByteSize, least: usize },
}

impl Settings {
    /// Checks the settings, and fills in the advertised addresses and the join list.
    pub(super) fn validated(mut self) -> Result<Self, ConfigError> {
        self.check_values().map_err(ConfigError::Value)?;
        self.place_among_machines()?;
        self.check_limits()?;
        if self.alone_without_join && self.join.is_empty() && self.advertise_peer.is_none() {
            // A standalone node advertises loopback addresses instead of wildcards.
            self.advertise_peer = Some(self.peer.reachable());
            self.advertise_client.get_or_insert_with(|| self.client.reachable());
        }
        // Under etcd's rules, an advertised port 0 stands for the port that the OS assigns at startup.
        let allows_port_0 = self.etcd_membership;
        check_reachable("client", self.client_address(), allows_port_0)?;
        let peer = self.peer_address().clone();
        // Allow peer port 0 only for a single node, because other members could not discover the assigned port.
        let is_single_node = self.join.iter().all(|address| *address == peer);
        check_reachable("peer", &peer, allows_port_0 && is_single_node)?;
        self.join = join_list(self.join, &peer, self.join_existing)?;
        Ok(self)
    }

    pub(super) fn client_address(&self) -> &Address {
        self.advertise_client.as_ref().unwrap_or(&self.client)
    }

    pub(super) fn peer_address(&self) -> &Address {
        self.advertise_peer.as_ref().unwrap_or(&self.peer)
    }

    pub(super) fn request_limits(&self) -> RequestLimits {
        RequestLimits {
            max_request_bytes: self.max_request_bytes.map(ByteSize::in_memory),
            max_txn_ops: self.max_txn_ops.map(|count| count as usize),
        }
    }

    fn check_limits(&self) -> Result<(), ConfigError> {
        let quota = self.quota.bytes();
        if quota < MIN_QUOTA {
            let example = if quota == 0 { 8 } else { quota };
            return Err(ConfigError::Value(format!(
                "--quota is {quota} bytes, which is too small for one key (expected a size with a unit, such as \
                 {example}GiB or {example}MiB)"
            )));
        }
        if self.name.is_empty() {
            return Err(ConfigError::EmptyName);
        }
        let zero_checks = [
            ("--snapshot-every", self.snapshot_every == 0),
            ("--log-segment", self.log_segment.bytes() == 0),
            ("--request-timeout", self.request_timeout.is_zero()),
            ("--max-clients", self.max_clients == 0),
        ];
        if let Some(&(flag, _)) = zero_checks.iter().find(|(_, zero)| *zero) {
            return Err(ConfigError::Zero { flag });
        }
        let largest_message = self.max_request_bytes.map_or(0, |_| self.request_limits().message_bytes());
        let least = MAX_REQUEST_FRAME_BYTES.max(largest_message);
        if self.request_memory.in_memory() < least {
            return Err(ConfigError::RequestMemory { found: self.request_memory, least });
        }
        Ok(())
    }

    /// Validates each value in isolation and removes blank list items.
    pub(super) fn check_values(&mut self) -> Result<(), String> {
        let max_bytes = RequestLimits::MAX_REQUEST_BYTES as u64;
        for (flag, value, max) in [
            ("client-threads", self.client_threads.map(u64::from), MAX_THREADS),
            ("max-request-bytes", self.max_request_bytes.map(ByteSize::bytes), max_bytes),
        ] {
            if let Some(value) = value.filter(|value| !(1..=max).contains(value)) {
                return Err(format!("--{flag} is {value} (expected 1 to {max})"));
            }
        }
        if let Some(cost) = self.bcrypt_cost.filter(|cost| *cost != u32::from(clamp_cost(*cost))) {
            return Err(format!("--bcrypt-cost is {cost} (expected {MIN_COST} to {MAX_COST})"));
        }
        let zeros = [
            ("memory-limit", self.memory_limit.is_some_and(|limit| limit.bytes() == 0)),
            ("max-txn-ops", self.max_txn_ops == Some(0)),
            ("history-revisions", self.history_revisions == Some(0)),
            ("slow-request", self.slow_request == Some(Duration::ZERO)),
            ("token-ttl", self.token_ttl == Some(Duration::ZERO)),
            ("backup-retention", self.backup_retention == Some(Duration::ZERO)),
        ];
        if let Some((flag, _)) = zeros.iter().find(|(_, is_zero)| *is_zero) {
            return Err(format!("--{flag} is 0 (must be positive): remove it to use the default"));
        }
        if let Some(target) = &self.backup_to {
            Location::parse(target).map_err(|reason| format!("--backup-to {reason}"))?;
        }
        // Reject an all-blank list: treating it as unset could make the node bootstrap its own cluster.
        remove_blanks("join", &mut self.join, |address| *address == Address::BLANK)
            .map_err(|_| "--join is empty (expected HOST:PORT)")?;
        for (flag, urls) in [
            ("listen-client", &mut self.listen_client),
            ("listen-peer", &mut self.listen_peer),
            ("listen-metrics", &mut self.listen_metrics),
            ("client-urls", &mut self.client_urls),
            ("peer-urls", &mut self.peer_urls),
            ("join-urls", &mut self.join_urls),
        ] {
            remove_blanks(flag, urls, |url| *url.address() == Address::BLANK)?;
        }
        for (flag, names) in [
            ("client-allowed-host", &mut self.client_allowed_host),
            ("peer-allowed-cn", &mut self.peer_allowed_cn),
            ("peer-allowed-host", &mut self.peer_allowed_host),
            ("machines", &mut self.machines),
            ("tls-ciphers", &mut self.tls_ciphers),
            ("tls-hosts", &mut self.tls_hosts),
            ("allowed-hosts", &mut self.allowed_hosts),
            ("allowed-origins", &mut self.allowed_origins),
        ] {
            remove_blanks(flag, names, String::is_empty)?;
        }
        self.check_shared_file()
    }

    /// Validates the settings that let all machines share one file.
    fn check_shared_file(&mut self) -> Result<(), String> {
        for host in self.machines.iter_mut().chain(&mut self.machine) {
            *host = parse_host(host)?;
        }
        if self.machine.is_some() && self.machines.is_empty() {
            return Err("--machine needs --machines".to_owned());
        }
        if !self.tls_hosts.is_empty() && self.tls.tls_ca_key.is_none() {
            return Err("--tls-hosts needs --tls-ca-key".to_owned());
        }
        if self.initial_root_hash.as_ref().is_some_and(|hash| bcrypt::parse(hash.as_bytes()).is_none()) {
            return Err(
                "--initial-root-hash is not a bcrypt hash (expected $2a$10$…, as kvd init writes it)"
                    .to_owned(),
            );
        }
        Ok(())
    }
}

/// Removes blank items. Fails if all items are blank, because an empty allowlist would allow everything.
fn remove_blanks<T>(flag: &str, items: &mut Vec<T>, is_blank: fn(&T) -> bool) -> Result<(), String> {
    if !items.is_empty() && items.iter().all(is_blank) {
        return Err(format!("--{flag} is empty (expected at least one item)"));
    }
    items.retain(|item| !is_blank(item));
    Ok(())
}

fn list(addresses: &[Address]) -> String {
    addresses.iter().map(Address::as_str).collect::<Vec<_>>().join(", ")
}

/// Checks that other machines can connect to an advertised address.
fn check_reachable(port: &'static str, address: &Address, allows_port_0: bool) -> Result<(), ConfigError> {
    // Substitute a dummy port for an allowed port 0, so that only the host is checked.
    let with_a_port = port_zero::with_port(address, 1).filter(|_| allows_port_0);
    if with_a_port.as_ref().unwrap_or(address).is_unspecified() {
        let advertised = if port == "client" { "the client address" } else { "the peer address" };
        return Err(ConfigError::Unreachable { advertised, port, address: address.clone() });
    }
    Ok(())
}

fn join_list(
    mut join: Vec<Address>,
    local: &Address,
    joins_existing: bool,
) -> Result<Vec<Address>, ConfigError> {
    if join.is_empty() {
        // Without a `--join` list, nodes on several machines would each create a separate cluster.
        if !local.is_loopback() {
            return Err(ConfigError::NoJoinList { own: local.clone() });
        }
        join.push(local.clone());
    }
    join.sort();
    if let Some(pair) = join.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(ConfigError::JoinedTwice { address: pair[0].clone() });
    }
    if joins_existing {
        join.retain(|address| address != local);
        return if join.is_empty() {
            Err(ConfigError::JoinListsOnlyThisNode { own: local.clone() })
        } else {
            Ok(join)
        };
    }
    if !join.contains(local) {
        return Err(ConfigError::NotInJoinList { join, own: local.clone() });
    }
    Ok(join)
}
