//! Reverse DNS lookups that return all names of an IP address. The system resolver returns only one, but a Kubernetes pod
//! has a name for each of its services. All functions block.
//!
//! hickory-resolver cannot replace this module: it answers for loopback addresses itself, whereas etcd asks the name server.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

const DNS_PORT: u16 = 53;

/// Looks up `address` in `/etc/hosts`, falling back to the first name server that responds.
pub(super) fn reverse_names(address: IpAddr) -> Vec<String> {
    let listed = names_in_hosts_file(&fs::read_to_string("/etc/hosts").unwrap_or_default(), address);
    if !listed.is_empty() {
        return listed;
    }
    let (settings, _errors) =
        resolv_conf::Config::parse_with_errors(&fs::read("/etc/resolv.conf").unwrap_or_default());
    let (servers, timeout) =
        (settings.get_nameservers_or_local(), Duration::from_secs(settings.timeout.max(1).into()));
    let lookup = |server: &resolv_conf::ScopedIp| {
        query_ptr(SocketAddr::new(server.into(), DNS_PORT), address, timeout).ok()
    };
    servers.iter().find_map(lookup).unwrap_or_default()
}

fn names_in_hosts_file(hosts: &str, address: IpAddr) -> Vec<String> {
    let lines = hosts.lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        (words.next()?.parse() == Ok(address)).then_some(words)
    });
    lines.flatten().map(str::to_owned).collect()
}

fn query_ptr(server: SocketAddr, address: IpAddr, timeout: Duration) -> io::Result<Vec<String>> {
    // `RandomState` is randomly seeded, which makes the query id unpredictable.
    let (id, name) = (RandomState::new().hash_one(address) as u16, pointer_name(address));
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(
        Name::new_unchecked(&name),
        TYPE::PTR.into(),
        CLASS::IN.into(),
        false,
    ));
    let query = query.build_bytes_vec().map_err(io::Error::other)?;
    let mut response = over_udp(server, &query, timeout)?;
    if Packet::parse(&response).ok().is_none_or(|packet| packet.has_flags(PacketFlag::TRUNCATION)) {
        response = over_tcp(server, &query, timeout)?;
    }
    let response = Packet::parse(&response).map_err(io::Error::other)?;
    let matches_query = |question: &Question<'_>| question.qname.to_string().eq_ignore_ascii_case(&name);
    if response.id() != id
        || response.rcode() != RCODE::NoError
        || !response.questions.iter().any(matches_query)
    {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let names = response.answers.iter().filter_map(|record| match &record.rdata {
        RData::PTR(name) => Some(name.0.to_string()),
        _ => None,
    });
    Ok(names.collect())
}

/// The PTR query name for `address`. `[RFC 1035 §3.5]`, `[RFC 3596 §2.5]`
fn pointer_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => format!("{}.in-addr.arpa", Ipv4Addr::from(v4.to_bits().swap_bytes())),
        IpAddr::V6(v6) => {
            format!("{:032x}", v6.to_bits()).chars().rev().flat_map(|digit| [digit, '.']).collect::<String>()
                + "ip6.arpa"
        }
    }
}

fn over_udp(server: SocketAddr, query: &[u8], timeout: Duration) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let (socket, mut response) = (UdpSocket::bind((any, 0))?, vec![0; u16::MAX.into()]);
    socket.connect(server)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send(query)?;
    let length = socket.recv(&mut response)?;
    response.truncate(length);
    Ok(response)
}

fn over_tcp(server: SocketAddr, query: &[u8], timeout: Duration) -> io::Result<Vec<u8>> {
    let (mut stream, mut length) = (TcpStream::connect_timeout(&server, timeout)?, [0; 2]);
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(&[&(query.len() as u16).to_be_bytes(), query].concat())?;
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut response)?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_with;
    use std::net::TcpListener;
    use std::thread;

    use simple_dns::ResourceRecord;
    use simple_dns::rdata::PTR;

    use super::*;

    const NAMES: [&str; 2] = ["pod.clients.test", "pod.peers.test"];

    fn reply(query: &[u8], names: &[&'static str], flags: PacketFlag) -> Vec<u8> {
        let mut reply = Packet::parse(query).unwrap().into_reply();
        assert_eq!(reply.questions[0].qname.to_string(), "4.3.2.10.in-addr.arpa");
        for name in names {
            let data = RData::PTR(PTR(Name::new_unchecked(name)));
            reply.answers.push(ResourceRecord::new(reply.questions[0].qname.clone(), CLASS::IN, 0, data));
        }
        reply.set_flags(flags);
        reply.build_bytes_vec_compressed().unwrap()
    }

    #[test]
    fn all_names_arrive_even_if_they_exceed_a_datagram() {
        let bind = || {
            let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
            Some((UdpSocket::bind(tcp.local_addr().unwrap()).ok()?, tcp))
        };
        let (udp, tcp) = repeat_with(bind).flatten().next().unwrap();
        let server = udp.local_addr().unwrap();
        thread::spawn(move || {
            let mut query = [0; 512];
            for (names, flags) in [(&NAMES[..], PacketFlag::RESPONSE), (&NAMES[..1], PacketFlag::TRUNCATION)]
            {
                let (length, client) = udp.recv_from(&mut query).unwrap();
                udp.send_to(&reply(&query[..length], names, flags), client).unwrap();
            }
            let (mut stream, _) = tcp.accept().unwrap();
            let length = stream.read(&mut query).unwrap();
            let reply = reply(&query[2..length], &NAMES, PacketFlag::RESPONSE);
            stream.write_all(&[&(reply.len() as u16).to_be_bytes(), &reply[..]].concat()).unwrap();
        });
        for _ in 0..2 {
            assert_eq!(query_ptr(server, [10, 2, 3, 4].into(), Duration::from_mins(1)).unwrap(), NAMES);
        }
    }

    #[test]
    fn hosts_file_lookup_returns_all_aliases() {
        let hosts = "10.0.0.1 a b # c\n10.0.0.2 d\n# 10.0.0.1 e\n\n10.0.0.1\tf";
        assert_eq!(names_in_hosts_file(hosts, [10, 0, 0, 1].into()), ["a", "b", "f"]);
    }

    #[test]
    fn an_ipv6_ptr_name_has_reversed_nibbles() {
        let name = pointer_name("2001:db8::1f".parse().unwrap());
        assert_eq!(name, format!("f.1.{}8.b.d.0.1.0.0.2.ip6.arpa", "0.".repeat(22)));
    }
}
