//! Tests what `kvctl` says about slow logins, an unfinished `user add`, and missing authentication, and where a
//! password is sent.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use kv_client::command::{AccessError, Secret};
use kv_client::protocol::{Body, Credentials, Refusal};
use kv_client::{BoxStream, Client, Connector, Options};

use crate::fake::{Action, Fake};
use crate::kvctl::{Run, TestBed};

fn run_as_root(bed: &TestBed, command: &[&str]) -> Run {
    let password = bed.file("password", "secret");
    bed.run(&[&["--timeout", "300ms", "--user", "root", "--password-file", &password], command].concat())
}

fn refuse_changes(bed: &TestBed, error: AccessError) {
    bed.fake.script(move |seen| match seen.request.body {
        Body::ChangeAccess(_) => Action::Refuse(Refusal::Access(error)),
        _ => Action::Serve,
    });
}

#[test]
fn a_slow_login_is_named() {
    let bed = TestBed::new();
    bed.fake.state().login_time = Duration::from_secs(60);
    assert_slow_login_is_named(&bed);
}

#[test]
fn a_login_that_outlasts_the_nodes_own_timeout_is_named() {
    let bed = TestBed::new();
    bed.fake.state().login_time = Duration::from_millis(10);
    bed.fake.state().abandons_logins = true;
    assert_slow_login_is_named(&bed);
}

fn assert_slow_login_is_named(bed: &TestBed) {
    for command in [&["get", "k"][..], &["status"], &["member", "list"]] {
        run_as_root(bed, command).exits_with(5).stderr_contains("is running, but the login timed out");
    }
    let doctor = run_as_root(bed, &["doctor", "--seconds", "0"]).exits_with(1);
    let output = String::from_utf8(doctor.stdout).unwrap();
    assert!(output.contains("the login timed out") && !output.contains("Start the node"), "{output}");
}

#[test]
fn a_hung_node_is_not_taken_for_a_slow_login() {
    let bed = TestBed::new();
    bed.fake.state().handshake_time = Duration::from_secs(60);
    run_as_root(&bed, &["get", "k"]).exits_with(5).stderr_contains("check that kvd is running");
}

#[test]
fn a_slow_user_add_names_the_leader_the_hashing_and_the_grant() {
    let bed = TestBed::new();
    bed.fake.state().leader = Some(2);
    bed.fake.script(|seen| match seen.request.body {
        Body::ChangeAccess(_) if seen.node == 2 => Action::Ignore,
        _ => Action::Serve,
    });
    bed.run_with(&["--timeout", "1s", "user", "add", "root", "--role", "root"], b"secret")
        .exits_with(6)
        .stderr_contains(&format!("error: outcome unknown: no answer within 1s: {}", bed.addresses[2]))
        .stderr_contains("hashing a password")
        .stderr_contains("kvctl user grant root root");
}

#[test]
fn an_existing_user_is_refused_with_a_grant_for_each_role() {
    let bed = TestBed::new();
    bed.fake.state().access.roles.push(("-ops".to_owned(), Vec::new()));
    refuse_changes(&bed, AccessError::UserExists);
    bed.run_with(&["user", "add", "a b", "--role", "root,-ops"], b"secret")
        .exits_with(4)
        .stderr_contains("error: a user with this name already exists\n")
        .stderr_contains("kvctl user grant 'a b' root --endpoints")
        .stderr_contains("user grant -- 'a b' -ops\n");
}

#[test]
fn a_role_is_reported_missing_only_to_a_caller_who_sees_all_roles() {
    let bed = TestBed::new();
    bed.fake.state().access.enabled = true;
    refuse_changes(&bed, AccessError::Denied);
    for (own_role, code) in [("app", 7), ("root", 4)] {
        bed.fake.state().access.users = vec![("ann".to_owned(), vec![own_role.to_owned()])];
        bed.run_with(&["user", "add", "bob", "--role", "ops"], b"secret").exits_with(code);
    }
}

/// Like an old release, the fake nodes report neither their URLs nor a backup setting.
#[test]
fn checklist_notes_state_only_what_is_known_and_keep_the_verdict() {
    let bed = TestBed::new();
    for is_enabled in [false, true] {
        bed.fake.state().access.enabled = is_enabled;
        let doctor = bed.run(&["doctor", "--seconds", "0"]).exits_with(0);
        let output = String::from_utf8(doctor.stdout).unwrap();
        assert!(output.contains("Note: TLS is off") && !output.contains("backup"), "{output}");
        assert_eq!(output.contains("Note: authentication is off"), !is_enabled, "{output}");
        assert!(output.ends_with("\nNo problem found on 3 nodes.\n"), "{output}");
    }
}

#[test]
fn a_denied_check_fails_doctor_and_is_not_repeated() {
    let bed = TestBed::new();
    let denials = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&denials);
    bed.fake.script(move |seen| match seen.request.body {
        Body::Write { .. } => {
            counter.fetch_add(1, Relaxed);
            Action::Refuse(Refusal::Access(AccessError::Denied))
        }
        _ => Action::Serve,
    });
    let output = String::from_utf8(bed.run(&["doctor", "--seconds", "1"]).exits_with(7).stdout).unwrap();
    assert!(output.contains("some checks were denied") && !output.contains("No problem"), "{output}");
    assert_eq!(denials.load(Relaxed), 1);
}

#[test]
fn doctor_does_not_advise_starting_a_node_that_is_no_member() {
    let bed = TestBed::new();
    let endpoints = format!("{},unix://{}", bed.addresses[0], bed.path("former").display());
    let doctor = bed.run(&["doctor", "--seconds", "0", "-e", &endpoints]).exits_with(1);
    let output = String::from_utf8(doctor.stdout).unwrap();
    assert!(
        output.contains("is not the address of a member") && !output.contains("Start the node"),
        "{output}"
    );
    assert!(output.contains(&bed.addresses[2]), "{output}");
}

fn with_password() -> Options {
    let credentials =
        Credentials::Password { user: "root".to_owned(), password: Secret("secret".to_owned()) };
    Options { credentials: Some(credentials), ..Options::default() }
}

/// Reaches the follower `n1` at the address `tunnel`.
struct Tunnel {
    fake: Fake,
    is_encrypted: bool,
}

#[async_trait]
impl Connector for Tunnel {
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        self.fake.connect(if address == "tunnel" { "n1" } else { address }).await
    }

    fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }
}

#[tokio::test(start_paused = true)]
async fn a_password_reaches_other_members_with_tls_or_advertised_endpoints() {
    for (endpoints, is_encrypted, is_reached) in [
        (&["n1"][..], false, true),
        (&["tunnel"], true, true),
        (&["tunnel"], false, false),
        (&["n1", "tunnel"], false, false),
    ] {
        let fake = Fake::three();
        let client = || {
            let tunnel = Tunnel { fake: fake.clone(), is_encrypted };
            Client::with_connector(endpoints, with_password(), tunnel).unwrap()
        };
        assert_eq!(client().status("n2").await.is_ok(), is_reached, "{endpoints:?}");
        // The fake follower cannot forward, so only a direct connection to the leader succeeds.
        assert_eq!(client().put("k", "v").await.is_ok(), is_reached, "{endpoints:?}");
        assert_eq!(fake.state().dials.iter().any(|node| *node != 1), is_reached, "{endpoints:?}");
    }
}
