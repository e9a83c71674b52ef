//! Repeating `user add`, and what `user del` leaves.

use super::*;

impl Site {
    /// Runs the commands that an error suggests, as printed.
    async fn follow_advice(&self, error: &str) {
        let commands =
            Vec::from_iter(error.lines().filter_map(|line| Some(line.split_once("first run kvctl ")?.1)));
        assert!(!commands.is_empty(), "{error}");
        for arguments in commands {
            let mut shell = self.command(Command::new("sh"), "-c");
            shell.arg(format!("\"$0\" {arguments}")).arg(kvctl().get_program());
            run(shell).await.succeeds();
        }
    }
}

#[tokio::test]
async fn no_command_brings_back_a_leaked_password() {
    let site = Site::start(1).await;
    let add = "user add pay --prefix pay/ --save pay.context";
    site.as_root(add).await.succeeds();
    for (revoke, repeat) in
        [("user del pay", add), ("user passwd pay --save new.context", "user passwd pay --save pay.context")]
    {
        fs::copy(site.path("pay.context"), site.path("leaked.context")).unwrap();
        site.as_root(revoke).await.succeeds();
        site.as_root(repeat).await.succeeds();
        site.kvctl("--context pay.context put pay/a 1").await.succeeds();
        site.kvctl("--context leaked.context get pay/a").await.fails(7, &[]);
    }
}

#[tokio::test]
async fn a_repeated_command_fails_rather_than_leave_rights_that_it_does_not_name() {
    let site = Site::start(1).await;
    site.as_root("put payroll/ceo 1").await.succeeds();
    site.as_root("user add pay --prefix pay --role root --save pay.context").await.succeeds();
    let corrected = "user add pay --prefix pay/ --save pay.context";
    for phrase in ["--role=root", "\"pay\" --prefix"] {
        let refused = site.as_root(corrected).await;
        site.kvctl("--context pay.context get payroll/ceo").await.succeeds();
        site.follow_advice(&refused.err).await;
        refused.fails(1, &[phrase, "nothing was changed"]);
    }
    site.as_root(corrected).await.succeeds();
    site.kvctl("--context pay.context get payroll/ceo").await.fails(7, &[]);
    site.as_root("user add pay --save pay.context").await.fails(1, &["--role=pay"]);
    site.as_root("user add pay --role pay --save pay.context").await.succeeds();

    site.kvctl("--context pay.context put pay/a 1").await.succeeds();
    site.as_root(&format!("{corrected} --read-only")).await.succeeds();
    site.kvctl("--context pay.context put pay/a 2").await.fails(7, &[]);
    assert_eq!(site.kvctl("--context pay.context get pay/a").await.succeeds().out, "1");
    site.as_root("user add viewer --role pay --save viewer.context").await.succeeds();
    let narrower = site.as_root("user add viewer --prefix other/ --read-only --save viewer.context").await;
    narrower.fails(1, &["replace --prefix and --read-only with --role=pay"]);
    site.as_root(corrected).await.fails(1, &["has other users"]);

    fs::write(site.path("empty.context"), "").unwrap();
    site.as_root("user add a,b --prefix ab/ --save empty.context").await.succeeds();
    site.as_root("user add a,b --role=a,b --save empty.context").await.succeeds();
}

#[tokio::test]
async fn a_second_user_replaces_a_password_and_a_deletion_says_what_remains() {
    let site = Site::start(1).await;
    site.as_root("user add pay --prefix pay/ --save pay.context").await.succeeds();
    site.as_root("user add pay2 --role pay --save pay2.context").await.succeeds();
    site.kvctl("--context pay.context lease grant --id a1 1h").await.succeeds();
    site.kvctl("--context pay.context put pay/lock 1 --lease a1").await.succeeds();
    let shared = site.as_root("user del pay").await.succeeds().err;
    assert!(shared.contains("has other users"), "{shared}");
    site.kvctl("--context pay2.context put pay/lock 2 --lease a1").await.succeeds();

    site.kvctl("--context pay2.context lease grant 1h").await.succeeds();
    let last = site.as_root("user del pay2").await.succeeds().err;
    for phrase in ["\"pay\" remains without a user", "\"pay/\" --prefix", "leases (1)", "role del pay"] {
        assert!(last.contains(phrase), "{last}");
    }
}
