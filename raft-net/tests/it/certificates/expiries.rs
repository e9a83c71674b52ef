//! Tests which certificates `Tls::expiries` reports.

use std::time::{Duration, Instant};
use std::{fs, thread};

use raft_net::tls::{Identity, Servers, Tls, TlsOptions};
use rcgen::{IsCa, date_time_ymd};

use super::{DEFAULT_EXPIRY_YEAR, Subject, load, write};

const PAST: i32 = 2020;

fn leaf(name: &str) -> Subject {
    Subject::new(name).with(|params| params.is_ca = IsCa::ExplicitNoCa)
}

/// The file, the subject and the year of each expiry.
fn expiry_lines(tls: &Tls) -> Vec<String> {
    let lines = tls.expiries().into_iter().map(|expiry| {
        let year = (PAST..=DEFAULT_EXPIRY_YEAR).find(|year| date_time_ymd(*year, 1, 1) == expiry.at).unwrap();
        format!("{} {} {year}", expiry.path.file_name().unwrap().display(), expiry.subject)
    });
    lines.collect()
}

#[test]
fn each_certificate_of_each_file_is_listed_once() {
    let [root, next, intermediate] = ["root", "next", "middle"].map(Subject::new);
    let [node, dial] = ["node", "dial"].map(leaf);
    let dir = tempfile::tempdir().unwrap();
    let chain = [
        node.until(2900).signed_by(&intermediate),
        intermediate.until(2800).signed_by(&root),
        root.self_signed(),
    ];
    let mut options = write(&dir, &[root.self_signed(), next.until(2700).self_signed()], &node, &chain);
    let mut expected = vec!["own CN=node 2900", "own CN=middle 2800", "ca CN=root 3000", "ca CN=next 2700"];
    let tls = Tls::load(options.clone()).unwrap();
    assert_eq!(expiry_lines(&tls), expected);
    assert_eq!(tls.expires_at(), Some(date_time_ymd(2900, 1, 1).into()));

    let [certificate, key] = ["dial", "dial-key"].map(|name| dir.path().join(name));
    fs::write(&certificate, dial.signed_by(&intermediate) + &intermediate.signed_by(&root)).unwrap();
    fs::write(&key, &dial.key).unwrap();
    options.dial_identity = Some(Identity::from_files(certificate, key));
    expected.splice(2..2, ["dial CN=dial 3000", "dial CN=middle 3000"]);
    assert_eq!(expiry_lines(&Tls::load(options).unwrap()), expected);
}

#[test]
fn system_cas_are_not_listed() {
    let mut options = TlsOptions::default();
    options.servers = Servers::Host;
    assert_eq!(Tls::load(options).unwrap().expiries(), []);
}

#[test]
fn renewed_and_unused_issuers_are_not_listed() {
    let [root, intermediate, former_key] = ["root", "middle", "middle"].map(Subject::new);
    let node = leaf("node");
    let chain = [
        node.until(2500).signed_by(&intermediate),
        intermediate.until(2600).signed_by(&root),
        former_key.until(PAST).signed_by(&root),
        intermediate.signed_by(&root),
        root.until(PAST).self_signed(),
        node.signed_by(&intermediate),
    ];
    let (tls, _dir) = load(
        &[root.until(2600).self_signed(), root.self_signed(), root.until(PAST).self_signed()],
        &node,
        &chain,
    );
    assert_eq!(expiry_lines(&tls), ["own CN=node 2500", "own CN=middle 3000", "ca CN=root 3000"]);
}

#[test]
fn an_expired_ca_is_listed_only_if_nothing_replaces_it() {
    let [new, intermediate, foreign] = ["root", "middle", "foreign"].map(Subject::new);
    let old = Subject::new("root").until(PAST);
    let node = leaf("node");
    let ca_lines = |trusted: &[&Subject], signers: &[&Subject]| {
        let trusted: Vec<_> = trusted.iter().map(|ca| ca.self_signed()).collect();
        let mut chain = vec![node.signed_by(&intermediate)];
        chain.extend(signers.iter().map(|signer| intermediate.signed_by(signer)));
        let mut lines = expiry_lines(&load(&trusted, &node, &chain).0);
        lines.retain(|line| line.starts_with("ca "));
        lines
    };
    assert_eq!(ca_lines(&[&old, &new], &[&old]), ["ca CN=root 2020", "ca CN=root 3000"]);
    assert_eq!(ca_lines(&[&old, &new], &[&new]), ["ca CN=root 3000"]);
    assert_eq!(ca_lines(&[&old, &new], &[&old, &new]), ["ca CN=root 3000"]);
    assert_eq!(ca_lines(&[&old, &new], &[&foreign]), ["ca CN=root 3000"]);
    assert_eq!(ca_lines(&[&old], &[&foreign]), ["ca CN=root 2020"]);
}

#[test]
fn the_list_follows_the_files() {
    let root = Subject::new("root");
    let node = leaf("node");
    let (tls, dir) = load(&[root.until(2500).self_signed()], &node, &[node.until(2600).signed_by(&root)]);
    assert_eq!(expiry_lines(&tls), ["own CN=node 2600", "ca CN=root 2500"]);
    write(&dir, &[root.self_signed()], &node, &[node.signed_by(&root)]);
    let began = Instant::now();
    while expiry_lines(&tls) != ["own CN=node 3000", "ca CN=root 3000"] {
        assert!(began.elapsed() < Duration::from_secs(60), "{:?}", expiry_lines(&tls));
        thread::sleep(Duration::from_millis(50));
    }
}
