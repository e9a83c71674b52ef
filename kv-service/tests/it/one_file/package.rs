//! Runs the Debian package's scripts in a scratch directory, with commands that only record what systemd would do.
//! `production_test.py` runs them under the real apt and systemd.

use rustix::process::{getegid, geteuid};

use super::*;

const POSTINST: &str = include_str!("../../../deploy/debian/postinst");
const POSTRM: &str = include_str!("../../../deploy/debian/postrm");

const RECORDERS: &str = r#"
systemctl() { :; }
alias systemd-sysusers=: deb-systemd-helper=: deb-systemd-invoke='echo invoke'
"#;

impl Site {
    fn create(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    /// A machine on which the package is installed with its own config file.
    async fn with_package() -> Self {
        let site = Self::init(1).await;
        site.create("etc/kvd/kvd.toml", include_str!("../../../deploy/kvd.toml"));
        fs::create_dir_all(site.path("run/systemd/system")).unwrap();
        site
    }

    async fn maintainer_script(&self, script: &str, arguments: &str) -> CommandOutput {
        let mut script = script
            .replace("-o kvd", &format!("-o {}", geteuid().as_raw()))
            .replace("-g kvd", &format!("-g {}", getegid().as_raw()));
        for top in ["etc", "run", "usr", "var"] {
            script = script.replace(&format!(" /{top}/"), &format!(" {top}/"));
        }
        let script = script.replace("usr/bin/kvd", env!("CARGO_BIN_EXE_kvd"));
        self.create("script", &format!("{RECORDERS}{script}"));
        let mut command = self.command(Command::new("sh"), &format!("script {arguments}"));
        command.env("KVD_MOVE_CONFIG", "kvd.toml");
        run(command).await
    }
}

#[tokio::test]
async fn a_reinstall_takes_the_new_file_and_starts_the_node_and_can_be_repeated() {
    let guide = include_str!("../../../../docs/production.md");
    assert!(guide.contains("apt install --reinstall"), "apt runs no script for an installed version");
    let site = Site::with_package().await;
    let reinstall = async || site.maintainer_script(POSTINST, "configure 0.1.11").await;
    reinstall().await.fails(1, &["kvd.toml does not exist"]);

    let config = site.read("prod/kvd.toml");
    site.create("var/lib/kvd/log/meta", "data");
    site.create("kvd.toml", &config);
    let first = reinstall().await.succeeds();
    assert!(first.out.contains("invoke restart") && first.out.contains("keeps the data"), "{first:?}");
    assert!(!site.path("kvd.toml").exists());

    assert!(reinstall().await.succeeds().out.contains("keeps the earlier file"));
    site.create("kvd.toml", &config);
    assert!(!reinstall().await.succeeds().out.contains("keeps the data"));
    assert_eq!(site.read("etc/kvd/kvd.toml"), config);
    assert!(site.path("etc/kvd/kvd.toml.~1~").exists() && !site.path("etc/kvd/kvd.toml.~2~").exists());
    assert_eq!(site.read("var/lib/kvd/log/meta"), "data");
}

#[tokio::test]
async fn a_purge_removes_every_key_and_no_data() {
    let site = Site::with_package().await;
    let secrets = [
        "kvd.toml.~1~",
        "kvd.toml~",
        "kvd.toml-old",
        "transition.toml",
        "root.context",
        "n1.key",
        "certs/ca-key.pem",
    ];
    for name in secrets {
        site.create(&format!("etc/kvd/{name}"), "secret");
    }
    site.create("etc/kvd/backup.key.kvd", "data");
    site.create("var/lib/kvd/log/meta", "data");
    site.maintainer_script(POSTRM, "remove").await.succeeds();
    assert!(site.path("etc/kvd/kvd.toml").exists());

    assert!(site.maintainer_script(POSTRM, "purge").await.succeeds().out.contains("has other files"));
    let left =
        Vec::from_iter(fs::read_dir(site.path("etc/kvd")).unwrap().map(|file| file.unwrap().file_name()));
    assert_eq!(left, ["backup.key.kvd"]);
    fs::remove_file(site.path("etc/kvd/backup.key.kvd")).unwrap();
    site.maintainer_script(POSTRM, "purge").await.succeeds();
    assert!(!site.path("etc/kvd").exists() && site.path("var/lib/kvd/log/meta").exists());
}
