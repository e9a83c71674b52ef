//! Tests which paths reach certval, and the limits of the search for them.

use std::iter;
use std::sync::{Mutex, PoisonError};

use raft_net::tls::{Servers, Tls, unusual_paths};
use rcgen::{GeneralSubtree, IsCa, NameConstraints, SanType};

use super::{END, Subject, write};

const TOO_MANY: &str = "too many possible issuers";

/// Each subject has `CA:TRUE` by default, so certval validates the paths of this one.
fn node() -> Subject {
    let host = SanType::DnsName("a.test".try_into().unwrap());
    Subject::new("node").with(|params| params.subject_alt_names = vec![host])
}

/// Verifies a chain once. Returns its flaw or an empty text, and the number of paths that certval gets.
fn verify(trusted: &[String], own: &Subject, sent: &[String]) -> (String, u64) {
    // The counter belongs to the process. No test outside this file has a form for certval.
    static COUNTING: Mutex<()> = Mutex::new(());
    let _counting = COUNTING.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let mut options = write(&dir, trusted, own, sent);
    options.servers = Servers::Host;
    let tls = Tls::load_with(options).unwrap();
    let before = unusual_paths();
    let flaw = tls.flaw_as_server().map(|flaw| flaw.to_string());
    let paths = unusual_paths() - before;
    // Only the check as a node reports an unknown issuer.
    let flaw = flaw.or_else(|| tls.flaws_as_node("a.test:1").first().map(ToString::to_string));
    (flaw.unwrap_or_default(), paths)
}

#[track_caller]
fn assert_refused((flaw, paths): (String, u64), reason: &str, expected_paths: u64) {
    assert!(flaw.contains(reason), "{flaw:?} lacks {reason:?}");
    assert_eq!(paths, expected_paths, "{flaw}");
}

#[test]
fn certval_gets_only_unusual_paths_that_authorities_have_signed() {
    let [root, middle, false_root, false_middle] = ["root", "middle", "root", "middle"].map(Subject::new);
    let own = node();
    let trusted = [root.root()];
    let check = |sent: &[String]| verify(&trusted, &own, sent);
    let usual = own.with(|params| params.is_ca = IsCa::ExplicitNoCa);
    assert_eq!(check(&[usual.signed_by(&middle), middle.signed_by(&root)]), (String::new(), 0));
    assert_eq!(check(&[own.signed_by(&middle), middle.signed_by(&root)]), (String::new(), 1));
    for forged in [
        vec![own.signed_by(&false_root)],
        vec![own.signed_by(&false_root), false_root.root()],
        vec![own.signed_by(&middle), middle.signed_by(&false_root)],
        vec![own.signed_by(&false_middle), middle.signed_by(&root)],
    ] {
        assert_refused(check(&forged), "has no valid signature", 0);
    }
    assert_refused(check(&[own.root()]), "unknown issuer", 0);
    let client = middle.with(|params| params.is_ca = IsCa::ExplicitNoCa);
    assert_refused(check(&[own.signed_by(&client), client.signed_by(&root)]), "is not a CA", 0);
}

#[test]
fn the_search_checks_100_signatures() {
    let [root, middle, false_root] = ["root", "middle", "root"].map(Subject::new);
    let own = node();
    // The forged certificates end later, so they come first. The valid path needs two more checks.
    let check = |count| {
        let mut sent = vec![own.signed_by(&middle), middle.signed_by(&root)];
        sent.extend(iter::repeat_n(middle.until(END + 1).signed_by(&false_root), count));
        verify(&[root.root()], &own, &sent)
    };
    assert_eq!(check(98), (String::new(), 1));
    assert_refused(check(99), TOO_MANY, 0);
}

#[test]
fn the_libraries_validate_8_paths() {
    let [root, middle] = ["root", "middle"].map(Subject::new);
    let own = node();
    let constrained = middle.until(END + 1).with(|params| {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("other.test".to_owned())];
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    });
    let check = |count| {
        let mut sent = vec![own.signed_by(&middle), middle.signed_by(&root)];
        sent.extend(iter::repeat_n(constrained.signed_by(&root), count));
        verify(&[root.root()], &own, &sent)
    };
    assert_eq!(check(7), (String::new(), 8));
    assert_refused(check(8), TOO_MANY, 8);
}

#[test]
fn authorities_that_all_sign_each_other_end_the_search_at_its_limit() {
    let root = Subject::new("root");
    let all = ["middle"; 10].map(Subject::new);
    let own = node();
    let mut sent = vec![own.signed_by(&Subject::new("middle")), all[0].signed_by(&root)];
    sent.extend(all.iter().flat_map(|issuer| all.iter().map(|subject| subject.signed_by(issuer))));
    assert_refused(verify(&[root.root()], &own, &sent), TOO_MANY, 0);
}

#[test]
fn unrelated_certificates_of_a_bundle_cost_no_check() {
    let [root, middle, other] = ["root", "middle", "other"].map(Subject::new);
    let own = node();
    let mut sent = vec![own.signed_by(&middle)];
    sent.extend(iter::repeat_n(other.until(END + 1).signed_by(&root), 120));
    sent.push(middle.signed_by(&root));
    assert_eq!(verify(&[root.root()], &own, &sent), (String::new(), 1));
}

#[test]
fn a_path_has_at_most_six_intermediates() {
    let root = Subject::new("root");
    let own = node();
    let check = |count| {
        let mut line = vec![own.clone()];
        line.extend((0..count).map(|level| Subject::new(&format!("level {level}"))));
        line.push(root.clone());
        let sent: Vec<_> = line.windows(2).map(|pair| pair[0].signed_by(&pair[1])).collect();
        verify(&[root.root()], &own, &sent)
    };
    assert_eq!(check(6), (String::new(), 1));
    assert_refused(check(7), "unknown issuer", 0);
}
