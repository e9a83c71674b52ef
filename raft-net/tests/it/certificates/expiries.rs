//! Tests which certificates `Tls::expiries` reports.

use std::time::{Duration, Instant};
use std::{fs, thread};

use raft_net::tls::{Identity, Servers, Tls, TlsOptions};
use rcgen::{IsCa, date_time_ymd};

use super::{END, Subject, load, write};

const PAST: i32 = 2020;

fn leaf(name: &str) -> Subject {
    Subject::new(name).with(|params| params.is_ca = IsCa::ExplicitNoCa)
}

/// The file, the subject and the year of each expiry.
fn listed(tls: &Tls) -> Vec<String> {
    let lines = tls.expiries().into_iter().map(|expiry| {
        let year = (PAST..=END).find(|year| date_time_ymd(*year, 1, 1) == expiry.at).unwrap();
        format!("{} {} {year}", expiry.path.file_name().unwrap().display(), expiry.subject)
    });
    lines.collect()
}

#[test]
fn each_certificate_of_each_file_is_listed_once() {
    let [root, next, middle] = ["root", "next", "middle"].map(Subject::new);
    let [own, dial] = ["node", "dial"].map(leaf);
    let dir = tempfile::tempdir().unwrap();
    let sent = [own.until(2900).signed_by(&middle), middle.until(2800).signed_by(&root), root.root()];
    let mut options = write(&dir, &[root.root(), next.until(2700).root()], &own, &sent);
    let mut expected = vec!["own CN=node 2900", "own CN=middle 2800", "ca CN=root 3000", "ca CN=next 2700"];
    let tls = Tls::load_with(options.clone()).unwrap();
    assert_eq!(listed(&tls), expected);
    assert_eq!(tls.expires_at(), Some(date_time_ymd(2900, 1, 1).into()));

    let [certificate, key] = ["dial", "dial-key"].map(|name| dir.path().join(name));
    fs::write(&certificate, dial.signed_by(&middle) + &middle.signed_by(&root)).unwrap();
    fs::write(&key, &dial.key).unwrap();
    options.dial_identity = Some(Identity::from_files(certificate, key));
    expected.splice(2..2, ["dial CN=dial 3000", "dial CN=middle 3000"]);
    assert_eq!(listed(&Tls::load_with(options).unwrap()), expected);
}

#[test]
fn the_authorities_of_the_system_are_not_listed() {
    let mut options = TlsOptions::default();
    options.servers = Servers::Host;
    assert_eq!(Tls::load_with(options).unwrap().expiries(), []);
}

#[test]
fn renewed_and_unused_issuers_are_not_listed() {
    let [root, middle, former_key] = ["root", "middle", "middle"].map(Subject::new);
    let own = leaf("node");
    let sent = [
        own.until(2500).signed_by(&middle),
        middle.until(2600).signed_by(&root),
        former_key.until(PAST).signed_by(&root),
        middle.signed_by(&root),
        root.until(PAST).root(),
        own.signed_by(&middle),
    ];
    let (tls, _dir) = load(&[root.until(2600).root(), root.root(), root.until(PAST).root()], &own, &sent);
    assert_eq!(listed(&tls), ["own CN=node 2500", "own CN=middle 3000", "ca CN=root 3000"]);
}

#[test]
fn an_expired_authority_is_listed_only_if_nothing_replaces_it() {
    let [new, middle, foreign] = ["root", "middle", "foreign"].map(Subject::new);
    let old = Subject::new("root").until(PAST);
    let own = leaf("node");
    let authorities = |trusted: &[&Subject], signers: &[&Subject]| {
        let trusted: Vec<_> = trusted.iter().map(|authority| authority.root()).collect();
        let mut sent = vec![own.signed_by(&middle)];
        sent.extend(signers.iter().map(|signer| middle.signed_by(signer)));
        let mut lines = listed(&load(&trusted, &own, &sent).0);
        lines.retain(|line| line.starts_with("ca "));
        lines
    };
    assert_eq!(authorities(&[&old, &new], &[&old]), ["ca CN=root 2020", "ca CN=root 3000"]);
    assert_eq!(authorities(&[&old, &new], &[&new]), ["ca CN=root 3000"]);
    assert_eq!(authorities(&[&old, &new], &[&old, &new]), ["ca CN=root 3000"]);
    assert_eq!(authorities(&[&old, &new], &[&foreign]), ["ca CN=root 3000"]);
    assert_eq!(authorities(&[&old], &[&foreign]), ["ca CN=root 2020"]);
}

#[test]
fn the_list_follows_the_files() {
    let root = Subject::new("root");
    let own = leaf("node");
    let (tls, dir) = load(&[root.until(2500).root()], &own, &[own.until(2600).signed_by(&root)]);
    assert_eq!(listed(&tls), ["own CN=node 2600", "ca CN=root 2500"]);
    write(&dir, &[root.root()], &own, &[own.signed_by(&root)]);
    let began = Instant::now();
    while listed(&tls) != ["own CN=node 3000", "ca CN=root 3000"] {
        assert!(began.elapsed() < Duration::from_secs(60), "{:?}", listed(&tls));
        thread::sleep(Duration::from_millis(50));
    }
}
