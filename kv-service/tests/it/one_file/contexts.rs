//! Context files, and the commands that write them.

use super::*;

#[tokio::test]
async fn a_saved_context_reaches_only_its_prefix_and_can_be_saved_again() {
    let site = Site::start(1).await;
    let add = "user add pay --prefix pay/ --save pay.context";
    site.as_root(add).await.succeeds();
    let saved = site.read("pay.context");
    assert_eq!(site.path("pay.context").metadata().unwrap().permissions().mode() & 0o077, 0);
    site.client("pay.context").put("pay/a", "1").await.unwrap();
    site.kvctl("--context pay.context put other 1").await.fails(7, &[]);
    site.as_root(add).await.succeeds();
    assert_eq!(site.read("pay.context"), saved);

    let hint = "user passwd --context prod/root.context";
    site.as_root("user add pay --role pay --save lost.context")
        .await
        .fails(1, &["its password is not known", hint]);
    assert!(!site.path("lost.context").exists());
    site.as_root("user add ann --save pay.context").await.fails(1, &["is the context of \"pay\""]);
    site.as_root("user add ann --prefix= --save ann.context").await.fails(2, &[]);
    site.as_root("user passwd pay --save new.context").await.succeeds();
    site.as_root(add).await.fails(1, &["has another password", hint]);
    assert_eq!(site.read("pay.context"), saved);
    let edited = site.read("new.context") + "# A refused command keeps this line.\n";
    fs::write(site.path("new.context"), &edited).unwrap();
    site.as_root("user passwd pay --save new.context").await.fails(1, &["unchanged", "name a new file"]);
    assert_eq!(site.read("new.context"), edited);
}

#[tokio::test]
async fn a_context_gets_neither_the_key_nor_an_earlier_users_access() {
    let site = Site::start(1).await;
    site.as_root("--tls-ca prod/kvd.toml user add pay --prefix pay/ --save pay.context").await.succeeds();
    assert!(!site.read("pay.context").contains("PRIVATE KEY"));
    site.as_root("user add pay --prefix pay/ --prefix more/ --save pay.context").await.succeeds();
    site.kvctl("--context pay.context put more/a 1").await.succeeds();
    site.as_root("user del pay").await.succeeds();
    site.as_root("user add pay --prefix new/ --save new.context").await.fails(1, &["other permissions"]);
}

#[tokio::test]
async fn the_flag_overrides_variables_and_a_variable_overrides_kv_context() {
    let site = Site::start(1).await;
    site.as_root("put key value").await.succeeds();
    let with_variables = |arguments: &str, variables: &[(&str, &str)]| {
        let mut command = site.command(kvctl(), arguments);
        command.envs(variables.iter().copied());
        run(command)
    };
    let nowhere = format!("{}:7101", unique_host());
    let context = ("KV_CONTEXT", "prod/root.context");
    with_variables("get key", &[context]).await.succeeds();
    with_variables("--context prod/root.context get key", &[("KV_ENDPOINTS", &nowhere), ("KV_USER", "ann")])
        .await
        .succeeds();
    with_variables("--timeout 200ms get key", &[context, ("KV_ENDPOINTS", &nowhere)])
        .await
        .fails(5, &[&nowhere]);
    with_variables("cert client ann", &[("KV_CONTEXT", "missing"), ("KV_TLS_CA", "missing")])
        .await
        .succeeds();
    site.as_root("--context other.context get key").await.fails(2, &["given twice"]);

    let text = site.read("prod/root.context");
    fs::write(site.path("windows.context"), format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    site.kvctl("--context windows.context get key").await.succeeds();
    site.kvctl("--context prod/kvd.toml get key").await.fails(1, &["prod/kvd.toml:", "not a valid context"]);
}

#[tokio::test]
async fn the_variables_of_env_are_those_of_etcdctl() {
    let site = Site::start(1).await;
    site.as_root("put key value").await.succeeds();
    let exports = site.as_root("env").await.succeeds().out;
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{exports}exec \"$0\" --etcdctl get key")]).arg(kvctl().get_program());
    assert_eq!(run(shell).await.succeeds().out, "value");
}
