//! Tests the limits of certification path building, and which paths reach certval, the fallback validator for unusual
//! certificates.

use std::iter;

use parking_lot::Mutex;
use raft_net::tls::{Servers, Tls, unusual_paths};
use rcgen::{GeneralSubtree, IsCa, NameConstraints, SanType};

use super::{DEFAULT_EXPIRY_YEAR, Subject, write};

const TOO_MANY: &str = "too many possible issuers";

/// A leaf with `CA:EXACT`, the default of `Subject`. That is unusual, so its paths go to certval.
fn node() -> Subject {
    let host = SanType::DnsName("a.test".try_into().unwrap());
    Subject::new("node").with(|params| params.subject_alt_names = vec![host])
}

/// Verifies a chain once. Returns the error (empty on success) and the number of paths passed to certval.
fn verify(trusted: &[String], leaf: &Subject, chain: &[String]) -> (String, u64) {
    // The counter is process-wide. A local lock suffices, because no test outside this file reaches certval.
    static COUNTING: Mutex<()> = Mutex::new(());
    let _counting = COUNTING.lock();
    let dir = tempfile::tempdir().unwrap();
    let mut options = write(&dir, trusted, leaf, chain);
    options.servers = Servers::Host;
    let tls = Tls::load(options).unwrap();
    let before = unusual_paths();
    let error = tls.flaw_as_server().map(|error| error.to_string());
    let paths = unusual_paths() - before;
    // Only `flaws_as_node` reports an unknown issuer.
    let error = error.or_else(|| tls.flaws_as_node("a.test:1").first().map(ToString::to_string));
    (error.unwrap_or_default(), paths)
}

#[track_caller]
fn assert_refused((error, paths): (String, u64), reason: &str, expected_paths: u64) {
    assert!(error.contains(reason), "{error:?} lacks {reason:?}");
    assert_eq!(paths, expected_paths, "{error}");
}

#[test]
fn certval_gets_only_unusual_paths_with_valid_ca_signatures() {
    let [root, intermediate, fake_root, fake_intermediate] =
        ["root", "middle", "root", "middle"].map(Subject::new);
    let leaf = node();
    let trusted = [root.self_signed()];
    let check = |chain: &[String]| verify(&trusted, &leaf, chain);
    let usual = leaf.with(|params| params.is_ca = IsCa::ExplicitNoCa);
    assert_eq!(check(&[usual.signed_by(&intermediate), intermediate.signed_by(&root)]), (String::new(), 0));
    assert_eq!(check(&[leaf.signed_by(&intermediate), intermediate.signed_by(&root)]), (String::new(), 1));
    for forged in [
        vec![leaf.signed_by(&fake_root)],
        vec![leaf.signed_by(&fake_root), fake_root.self_signed()],
        vec![leaf.signed_by(&intermediate), intermediate.signed_by(&fake_root)],
        vec![leaf.signed_by(&fake_intermediate), intermediate.signed_by(&root)],
    ] {
        assert_refused(check(&forged), "has no valid signature", 0);
    }
    assert_refused(check(&[leaf.self_signed()]), "unknown issuer", 0);
    let client = intermediate.with(|params| params.is_ca = IsCa::ExplicitNoCa);
    assert_refused(check(&[leaf.signed_by(&client), client.signed_by(&root)]), "is not a CA", 0);
}

#[test]
fn at_most_100_signatures_are_checked() {
    let [root, intermediate, fake_root] = ["root", "middle", "root"].map(Subject::new);
    let leaf = node();
    // The forged certificates expire later, so they are tried first. The valid path needs two more checks.
    let check = |count| {
        let mut chain = vec![leaf.signed_by(&intermediate), intermediate.signed_by(&root)];
        chain
            .extend(iter::repeat_n(intermediate.until(DEFAULT_EXPIRY_YEAR + 1).signed_by(&fake_root), count));
        verify(&[root.self_signed()], &leaf, &chain)
    };
    assert_eq!(check(98), (String::new(), 1));
    assert_refused(check(99), TOO_MANY, 0);
}

#[test]
fn at_most_8_paths_are_validated() {
    let [root, intermediate] = ["root", "middle"].map(Subject::new);
    let leaf = node();
    let constrained = intermediate.until(DEFAULT_EXPIRY_YEAR + 1).with(|params| {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("other.test".to_owned())];
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    });
    let check = |count| {
        let mut chain = vec![leaf.signed_by(&intermediate), intermediate.signed_by(&root)];
        chain.extend(iter::repeat_n(constrained.signed_by(&root), count));
        verify(&[root.self_signed()], &leaf, &chain)
    };
    assert_eq!(check(7), (String::new(), 8));
    assert_refused(check(8), TOO_MANY, 8);
}

#[test]
fn cross_signed_cas_hit_the_search_limit() {
    let root = Subject::new("root");
    let all = ["middle"; 10].map(Subject::new);
    let leaf = node();
    let mut chain = vec![leaf.signed_by(&Subject::new("middle")), all[0].signed_by(&root)];
    chain.extend(all.iter().flat_map(|issuer| all.iter().map(|subject| subject.signed_by(issuer))));
    assert_refused(verify(&[root.self_signed()], &leaf, &chain), TOO_MANY, 0);
}

#[test]
fn unrelated_certificates_of_a_bundle_cost_no_check() {
    let [root, intermediate, other] = ["root", "middle", "other"].map(Subject::new);
    let leaf = node();
    let mut chain = vec![leaf.signed_by(&intermediate)];
    chain.extend(iter::repeat_n(other.until(DEFAULT_EXPIRY_YEAR + 1).signed_by(&root), 120));
    chain.push(intermediate.signed_by(&root));
    assert_eq!(verify(&[root.self_signed()], &leaf, &chain), (String::new(), 1));
}

#[test]
fn a_path_has_at_most_six_intermediates() {
    let root = Subject::new("root");
    let leaf = node();
    let check = |count| {
        let mut subjects = vec![leaf.clone()];
        subjects.extend((0..count).map(|level| Subject::new(&format!("level {level}"))));
        subjects.push(root.clone());
        let chain: Vec<_> = subjects.windows(2).map(|pair| pair[0].signed_by(&pair[1])).collect();
        verify(&[root.self_signed()], &leaf, &chain)
    };
    assert_eq!(check(6), (String::new(), 1));
    assert_refused(check(7), "unknown issuer", 0);
}
