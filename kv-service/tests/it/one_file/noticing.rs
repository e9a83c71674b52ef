//! What the operator and each team learn about limits, leases and downloads, and what stays hidden from a team.

use serde_json::Value;

use super::*;

const FULL: &str = "the role \"pay\" stores";
const THROTTLED: &str = "the role \"bulk\" has exceeded its write rate";

impl Site {
    async fn add_teams(&self, teams: &[&str]) {
        for team in teams {
            self.as_root(&format!("user add {team} --prefix {team}/ --save {team}.context")).await.succeeds();
        }
    }

    async fn as_team(&self, team: &str, arguments: &str) -> CommandOutput {
        self.kvctl(&format!("--context {team}.context {arguments}")).await
    }

    /// Runs curl with these further arguments, each followed by a space.
    async fn fetch(&self, at: usize, options: &str, path: &str) -> String {
        let url = format!("https://{}{path}", self.nodes[at].client);
        let arguments = format!("-sS --fail --noproxy * --cacert prod/ca.pem {options}{url}");
        run(self.command(Command::new(programs::require("curl")), &arguments)).await.succeeds().out
    }

    async fn page_as(&self, user: &str, at: usize, path: &str) -> String {
        let password = Context::read(self.path(&format!("{user}.context"))).unwrap().password.0;
        let name = user.trim_start_matches("prod/");
        self.fetch(at, &format!("-u {name}:{password} "), path).await
    }

    async fn fill_pay(&self) {
        self.as_root(&format!("put pay/large {}", "x".repeat(1000))).await.succeeds();
        self.as_root("role limit pay --bytes 1000").await.succeeds();
    }

    /// The second large write exceeds the rate for minutes.
    async fn throttle_bulk(&self) {
        let options = Options { deadline: std::time::Duration::from_secs(1), ..Options::default() };
        let bulk = Context::read(self.path("bulk.context")).unwrap().client(options).unwrap();
        eventually("a refusal for the rate", async || {
            drop(bulk.put("bulk/key", vec![0; 900]).await);
            let status = self.as_root("status").await.out;
            status.contains(THROTTLED).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_role_at_its_limit_is_shown_to_its_team_and_root_and_only_counted_for_others() {
    let site = Site::start(2).await;
    site.add_teams(&["pay", "bulk", "shop"]).await;
    site.fill_pay().await;
    site.as_root("role limit bulk --write-rate 1").await.succeeds();
    for (user, sees_pay, sees_bulk) in
        [("pay", true, false), ("bulk", false, true), ("shop", false, false), ("prod/root", true, true)]
    {
        // A refusal is reported only for a minute, and only by the node that was the leader.
        eventually("every page to show the user's roles", async || {
            site.throttle_bulk().await;
            let mut texts = vec![site.as_team(user, "status").await.out];
            let mut metrics = String::new();
            for at in 0..2 {
                texts.push(site.page_as(user, at, "/ui/cluster").await.replace("\\\"", "\""));
                metrics += &site.page_as(user, at, "/metrics").await;
            }
            let json = site.as_team(user, "status -o json").await.out;
            for text in texts.iter().chain([&metrics, &json]) {
                assert!(sees_pay || !text.contains("\"pay"), "{user}: {text}");
                assert!(sees_bulk || !text.contains("\"bulk"), "{user}: {text}");
            }
            let is_complete =
                |text: &String| text.contains(FULL) == sees_pay && text.contains(THROTTLED) == sees_bulk;
            let counts = ["kv_roles_full 1", "kv_roles_almost_full 1", "kv_roles_throttled 1"];
            let has_metrics = counts.iter().all(|line| metrics.contains(&format!("\n{line}")))
                && metrics.contains("kv_role_bytes{role=\"pay\"}") == sees_pay;
            (texts.iter().all(is_complete) && has_metrics).then_some(())
        })
        .await;
    }
    site.as_root("role limit pay --bytes 1MiB").await.succeeds();
    site.as_root("role limit bulk --write-rate 0").await.succeeds();
    assert!(!site.as_root("status").await.succeeds().out.contains("the role"));
}

#[tokio::test]
async fn metrics_without_a_login_name_no_role() {
    let mut site = Site::init(1).await;
    let port = format!("http://{}:7301", site.nodes[0].name);
    let settings = format!("metrics-without-login = true\nlisten-metrics = [\"{port}\"]\n");
    fs::write(site.path("open.toml"), settings + &site.read("prod/kvd.toml")).unwrap();
    site.start_all("open.toml");
    site.add_teams(&["pay"]).await;
    site.fill_pay().await;
    let curl =
        site.command(Command::new(programs::require("curl")), &format!("-sS --noproxy * {port}/metrics"));
    for page in [
        run(curl).await.succeeds().out,
        site.fetch(0, "", "/metrics").await,
        site.fetch(0, "-u root:wrong ", "/metrics").await,
    ] {
        assert!(page.contains("\nkv_roles_full 1") && !page.contains("\"pay\""), "{page}");
    }
    assert!(site.curl(0, "/metrics").await.contains("kv_role_bytes{role=\"pay\"}"));
}

#[tokio::test]
async fn doctor_reports_a_teams_problem_and_its_own_gaps_without_a_denial() {
    let site = Site::start(1).await;
    site.add_teams(&["pay", "shop"]).await;
    site.fill_pay().await;
    let pay = site.as_team("pay", "doctor --seconds 0").await;
    assert!(pay.code == Some(1) && pay.out.matches("the role \"pay\"").count() == 1, "{pay:?}");
    let shop = site.as_team("shop", "doctor --seconds 1").await;
    assert!(!shop.out.contains("\"pay\"") && !shop.out.contains("No problem"), "{shop:?}");
    assert!(pay.out.contains("Not checked") && shop.out.contains("Not checked"), "{pay:?} {shop:?}");
    // The log is written in order, so it is complete once it has this denial.
    site.as_team("shop", "get last").await.fails(7, &[]);
    site.nodes[0].wait_for_log("range=\"last\"").await;
    assert_eq!(site.nodes[0].log().matches("permission denied").count(), 1);
}

#[tokio::test]
async fn a_snapshot_download_is_logged_with_its_user_and_outcome() {
    let site = Site::start(1).await;
    site.wait_until_ready(0, "prod/root.context").await;
    site.as_root("snapshot save backup.kvd").await.succeeds();
    let password = Context::read(site.path("prod/root.context")).unwrap().password.0;
    let login = format!(r#"-d {{"name":"root","password":"{password}"}} "#);
    let login: Value = serde_json::from_str(&site.fetch(0, &login, "/v3/auth/authenticate").await).unwrap();
    let options = format!("-d {{}} -H authorization:{} ", login["token"].as_str().unwrap());
    site.fetch(0, &options, "/v3/maintenance/snapshot").await;
    let count = |event: &str| {
        site.nodes[0].log().matches(&format!("snapshot download {event} user=\"root\" client=127.")).count()
    };
    eventually("both downloads", async || (count("started") == 2 && count("finished") == 2).then_some(()))
        .await;

    // More than the buffers between the node and a client that stops reading.
    let root = site.client("prod/root.context");
    for number in 0..16 {
        root.put(format!("large{number}"), vec![0; 1 << 20]).await.unwrap();
    }
    let url = format!("https://{}/snapshot", site.nodes[0].client);
    let arguments = format!("-sS --noproxy * --cacert prod/ca.pem -u root:{password} -o /dev/full {url}");
    assert_ne!(run(site.command(Command::new(programs::require("curl")), &arguments)).await.code, Some(0));
    eventually("the interruption", async || (count("interrupted") == 1).then_some(())).await;
}

#[tokio::test]
async fn a_lease_shows_its_owner_to_that_user_and_to_root() {
    let site = Site::start(1).await;
    site.add_teams(&["pay", "shop"]).await;
    site.as_team("pay", "lease grant --id a 1h").await.succeeds();
    site.as_team("shop", "lease grant --id b 1h").await.succeeds();
    let owners = async |user| {
        let list = site.as_team(user, "lease list -o json").await.succeeds().out;
        let leases = list.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        Vec::from_iter(leases.map(|lease| lease.get("owner").cloned()))
    };
    assert_eq!(owners("prod/root").await, [Some("pay".into()), Some("shop".into())]);
    assert_eq!(owners("pay").await, [Some("pay".into()), None]);
    let delete = kv_client::command::AccessChange::RemoveUser { name: "shop".to_owned() };
    site.client("prod/root.context").change_access(delete).await.unwrap();
    let table = site.as_root("lease list").await.succeeds().out;
    assert!(["OWNER", "pay", "(deleted user)"].iter().all(|word| table.contains(word)), "{table}");
}

#[tokio::test]
async fn a_limit_above_the_quota_is_set_with_a_warning() {
    let site = Site::start(1).await;
    site.as_root("role add pay").await.succeeds();
    assert_eq!(site.as_root("role limit pay --bytes 1MiB").await.succeeds().err, "");
    let above = site.as_root("role limit pay --bytes 2GiB").await.succeeds();
    assert!(above.err.contains("the limit of 2.00 GiB is above the cluster's quota of"), "{above:?}");
    assert!(site.as_root("role list").await.succeeds().out.contains("2.00 GiB"));
}
