//! `--machines`: finds this machine in the list, so that all nodes can share one config file.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use raft_net::connector::socket_addresses;
use raft_net::internal::{join_host_port, without_login};

use super::settings::{DEFAULT_CLIENT, DEFAULT_NAME, DEFAULT_PEER};
use super::{Address, ConfigError, Settings};

/// A listed machine.
struct Machine<'a> {
    host: &'a str,
    /// Empty if the name does not resolve. Unlike an `IpAddr`, each has its IPv6 zone.
    addresses: Vec<SocketAddr>,
}

impl Settings {
    /// Derives the name, the addresses and the join list, except for those that the operator has set.
    pub(super) fn place_among_machines(&mut self) -> Result<(), ConfigError> {
        if self.machines.is_empty() || !self.join.is_empty() {
            return Ok(());
        }
        let machines =
            Vec::from_iter(self.machines.iter().map(|host| Machine { host, addresses: resolve(host) }));
        let own = match &self.machine {
            Some(host) => host.clone(),
            None => find_own(&machines, &rustix::system::uname().nodename().to_string_lossy())?,
        };
        // A host name may resolve to a loopback address here, and an address behind NAT is not local.
        let is_own_address =
            split_zone(&own).0.parse::<IpAddr>().is_ok() && resolve(&own).into_iter().any(is_local);
        let listen = if is_own_address { own.clone() } else { wildcard(&machines).to_string() };
        for (address, default) in [(&mut self.client, DEFAULT_CLIENT), (&mut self.peer, DEFAULT_PEER)] {
            if address.as_str() == default {
                *address = with_host(address, &listen);
            }
        }
        self.advertise_client.get_or_insert_with(|| with_host(&self.client, &own));
        self.advertise_peer.get_or_insert_with(|| with_host(&self.peer, &own));
        self.join = self.machines.iter().map(|host| with_host(self.peer_address(), host)).collect();
        self.join_existing |= !self.machines.contains(&own);
        if !self.has_name && self.name == DEFAULT_NAME {
            self.name = own;
        }
        Ok(())
    }
}

/// Checks an item of `--machines`, and returns it in the one spelling that all nodes compare.
pub(super) fn parse_host(text: &str) -> Result<String, String> {
    let host = text.trim().trim_matches(['[', ']']);
    let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        && host.bytes().any(|byte| byte.is_ascii_alphabetic());
    let (ip, zone) = split_zone(host);
    match ip.parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() && (zone.is_empty() || ip.is_ipv6()) => Ok(format!("{ip}{zone}")),
        Err(_) if is_name => Ok(host.to_ascii_lowercase()),
        _ => {
            let text = without_login(text);
            Err(format!("{text:?} is not a machine (expected an IP address or a host name, without a port)"))
        }
    }
}

/// Splits `fe80::1%eth0` before the `%`.
fn split_zone(host: &str) -> (&str, &str) {
    host.split_at(host.find('%').unwrap_or(host.len()))
}

fn resolve(host: &str) -> Vec<SocketAddr> {
    socket_addresses(&join_host_port(host, "0")).unwrap_or_default()
}

/// Returns the listed host that is this machine, or else the address from which this machine reaches the list.
fn find_own(machines: &[Machine<'_>], hostname: &str) -> Result<String, ConfigError> {
    let first_label = |name: &str| name.split('.').next().map(str::to_ascii_lowercase);
    let hosts_where = |is_own: &dyn Fn(&Machine<'_>) -> bool| {
        Vec::from_iter(machines.iter().filter(|machine| is_own(machine)).map(|machine| machine.host))
    };
    let mut own = hosts_where(&|machine| machine.addresses.iter().copied().any(is_local));
    if own.is_empty() {
        // The name of a new pod takes a while to resolve. A similar name proves less than an address, so it comes second.
        own = hosts_where(&|machine| {
            machine.addresses.is_empty() && first_label(machine.host) == first_label(hostname)
        });
    }
    match own[..] {
        [host] => Ok(host.to_owned()),
        [] => machines.iter().find_map(route_to).ok_or(ConfigError::NoRouteToMachines),
        _ => Err(ConfigError::SeveralMachines { own: own.join(", ") }),
    }
}

/// The address from which this machine reaches `machine`, in the same zone.
fn route_to(machine: &Machine<'_>) -> Option<String> {
    let from_any =
        |target: &SocketAddr| source_address(SocketAddr::new(unspecified(target.ip()), 0), *target);
    let source = machine.addresses.iter().find_map(from_any)?;
    Some(format!("{source}{}", split_zone(machine.host).1))
}

/// Binding alone proves nothing where `ip_nonlocal_bind` is set, so this also asks for a route.
fn is_local(address: SocketAddr) -> bool {
    source_address(address, address).is_some()
}

/// Asks the kernel for a route. Connecting a UDP socket sends nothing.
fn source_address(bound: SocketAddr, mut target: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(bound).ok()?;
    target.set_port(1);
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

fn unspecified(family: IpAddr) -> IpAddr {
    if family.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// IPv4, unless the machines have only IPv6 addresses.
fn wildcard(machines: &[Machine<'_>]) -> IpAddr {
    let addresses = machines.iter().flat_map(|machine| &machine.addresses);
    addresses.map(|address| unspecified(address.ip())).min().unwrap_or(Ipv4Addr::UNSPECIFIED.into())
}

/// Keeps the port, and replaces the host.
pub(super) fn with_host(address: &Address, host: &str) -> Address {
    let (_, port) = address.parts();
    Address::unchecked(join_host_port(host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserved for documentation, so no machine has it.
    const REMOTE: &str = "192.0.2.1";

    fn placed(machines: &[&str], change: impl FnOnce(&mut Settings)) -> Result<Settings, ConfigError> {
        let mut settings =
            Settings { machines: machines.iter().map(|&host| host.into()).collect(), ..Settings::default() };
        change(&mut settings);
        settings.validated()
    }

    #[test]
    fn a_listed_machine_takes_its_name_and_addresses_from_the_list() {
        let node = placed(&[REMOTE, "127.0.0.9"], |_| {}).unwrap();
        assert_eq!(
            (&*node.name, node.client.as_str(), node.peer.as_str()),
            ("127.0.0.9", "127.0.0.9:7101", "127.0.0.9:7201")
        );
        assert_eq!(
            Vec::from_iter(node.join.iter().map(Address::as_str)),
            ["127.0.0.9:7201", "192.0.2.1:7201"]
        );
        assert!(!node.join_existing);
    }

    #[test]
    fn a_name_or_an_address_behind_nat_listens_on_all_interfaces() {
        let named = placed(&[REMOTE, "LocalHost"], |_| {}).unwrap();
        assert_eq!((named.peer.as_str(), named.peer_address().as_str()), ("0.0.0.0:7201", "localhost:7201"));
        let behind_nat = placed(&[REMOTE], |node| node.machine = Some(REMOTE.into())).unwrap();
        assert_eq!(
            (behind_nat.client.as_str(), behind_nat.client_address().as_str()),
            ("0.0.0.0:7101", "192.0.2.1:7101")
        );
    }

    #[test]
    fn an_unlisted_machine_only_joins_and_explicit_settings_stay() {
        let node = placed(&[REMOTE], |node| {
            node.machine = Some("127.0.0.9".into());
            node.has_name = true;
            node.peer = "0.0.0.0:2380".parse().unwrap();
        });
        let node = node.unwrap();
        assert_eq!(
            (&*node.name, node.peer_address().as_str(), node.join[0].as_str()),
            ("n1", "127.0.0.9:2380", "192.0.2.1:2380")
        );
        assert!(node.join_existing);
    }

    #[test]
    fn a_link_local_machine_keeps_its_zone_except_in_certificates() {
        let node = placed(&["FE80::1%lo"], |node| node.machine = Some("[fe80::1%lo]".into())).unwrap();
        assert_eq!(node.peer_address().as_str(), "[fe80::1%lo]:7201");
        assert_eq!(node.peer_address().parts(), ("fe80::1", "7201"));
        assert!(!node.join_existing);
    }

    #[test]
    fn several_matches_and_a_port_are_errors() {
        let several = placed(&["127.0.0.8", "127.0.0.9"], |_| {}).unwrap_err().to_string();
        assert!(several.contains("127.0.0.8, 127.0.0.9") && several.contains("--machine"), "{several}");
        for host in ["db1:7101", "10.0.0.1:7101", "10.0.0", "0.0.0.0"] {
            assert!(placed(&[host], |_| {}).unwrap_err().to_string().contains("is not a machine"), "{host}");
        }
    }

    #[test]
    fn an_unresolved_name_matches_only_the_hostname() {
        let pods = ["kvd-0.kvd", "kvd-1.kvd"].map(|host| Machine { host, addresses: Vec::new() });
        assert_eq!(find_own(&pods, "kvd-1"), Ok("kvd-1.kvd".to_owned()));
        assert_eq!(find_own(&pods, "kvd-10"), Err(ConfigError::NoRouteToMachines));
    }

    #[test]
    fn a_local_address_outweighs_an_unresolved_machine_with_the_same_hostname() {
        let here = Machine { host: "db.east", addresses: resolve("127.0.0.9") };
        let gone = Machine { host: "db.west", addresses: Vec::new() };
        assert_eq!(find_own(&[here, gone], "db"), Ok("db.east".to_owned()));
    }
}
