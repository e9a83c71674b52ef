//! The configuration that the production checklist in docs/concepts.md asks for: mutual TLS on both ports,
//! authentication with a restricted user, continuous backup and a memory limit.
//!
//! It uses its own CA, as in docs/security-reference.md. Each user has both a password and a client certificate, and a
//! client that sends no password is authenticated by its certificate.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kv_client::command::{ROOT, Secret};
use kv_client::protocol::Credentials;
use kv_client::tls::NODE_NAME;

use super::node::Node;
use super::tls::{Connectors, PemFiles};

const MEMORY_LIMIT: &str = "512MiB";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum User {
    Root,
    /// The restricted user, whose role has the same name.
    App,
}

impl User {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Root => ROOT,
            Self::App => "app",
        }
    }

    pub(crate) fn password(self) -> String {
        format!("password-of-{}", self.name())
    }

    pub(crate) fn credentials(self) -> Credentials {
        Credentials::Password { user: self.name().to_owned(), password: Secret(self.password()) }
    }
}

pub(crate) struct Production {
    kvctl: PathBuf,
    /// The directory with the certificates and password files.
    secrets: PathBuf,
    pub(crate) backup_target: String,
    /// The address, besides a node's own, from which its peer connections may come. `kvd etcd` requires it in the
    /// node's certificate.
    pub(crate) source_host: String,
}

impl Production {
    /// Creates a CA, and the users' certificates and password files, in a subdirectory of `dir`.
    pub(crate) fn create(kvctl: &Path, dir: &Path, backup_target: &str) -> Result<Self> {
        let production = Self {
            kvctl: kvctl.to_owned(),
            secrets: dir.join("secrets"),
            backup_target: backup_target.to_owned(),
            source_host: "127.0.0.1".to_owned(),
        };
        for user in [User::Root, User::App] {
            production.issue(&["client", user.name()])?;
            let file = production.password_file(user);
            fs::write(&file, user.password()).with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(production)
    }

    /// Issues a certificate for a node that runs as `kvd run`, and adds the node's flags.
    pub(crate) fn configure(&self, node: &mut Node) -> Result<()> {
        let files = self.prepare(node)?;
        add_tls_flags(node, ["--tls-ca", "--tls-cert", "--tls-key"], &files);
        node.add_flags(&["--client-cert-users"]);
        Ok(())
    }

    /// Like [`Self::configure`], for `kvd etcd`, whose URLs must then use `https`.
    pub(crate) fn configure_etcd(&self, node: &mut Node) -> Result<()> {
        let files = self.prepare(node)?;
        add_tls_flags(node, ["--trusted-ca-file", "--cert-file", "--key-file"], &files);
        add_tls_flags(node, ["--peer-trusted-ca-file", "--peer-cert-file", "--peer-key-file"], &files);
        node.add_flags(&["--client-cert-auth", "--peer-client-cert-auth"]);
        // Both ports share a CA, so the peer port has to tell nodes from clients.
        node.add_flags(&["--peer-cert-allowed-hostname", NODE_NAME]);
        Ok(())
    }

    /// Adds the users to a running cluster, and enables authentication. [`User::App`] has no permissions yet.
    pub(crate) fn enable_authentication(&self, endpoints: &[String]) -> Result<()> {
        run(self.admin_command(endpoints).args(["role", "add", User::App.name()]))?;
        for user in [User::Root, User::App] {
            let password = File::open(self.password_file(user))?;
            let add = ["user", "add", user.name(), "--role", user.name()];
            run(self.admin_command(endpoints).args(add).stdin(password))?;
        }
        run(self.admin_command(endpoints).args(["auth", "enable"]))
    }

    /// Gives [`User::App`] access to a prefix, or to all keys if it is empty. `rights` is `read`, `write` or `read-write`.
    pub(crate) fn allow(&self, endpoints: &[String], rights: &str, prefix: &str) -> Result<()> {
        let keys: &[&str] = if prefix.is_empty() { &["--all"] } else { &[prefix, "--prefix"] };
        run(self.admin_command(endpoints).args(["role", "allow", User::App.name(), rights]).args(keys))
    }

    /// Returns a `kvctl` command that presents the user's certificate.
    pub(crate) fn kvctl(&self, user: User) -> Command {
        let files = self.files(user.name());
        let mut command = Command::new(&self.kvctl);
        command.env("KV_TLS_CA", files.ca).env("KV_TLS_CERT", files.certificate).env("KV_TLS_KEY", files.key);
        command
    }

    /// Like [`Self::kvctl`], but the user logs in with the password.
    pub(crate) fn kvctl_with_password(&self, user: User) -> Command {
        let mut command = self.kvctl(user);
        command.env("KV_USER", user.name()).env("KV_PASSWORD_FILE", self.password_file(user));
        command
    }

    pub(crate) fn connectors(&self, user: User) -> Result<Connectors> {
        Connectors::mutual_tls(&self.files(user.name()))
    }

    /// Adds the flags that `kvd run` and `kvd etcd` share, and issues the node's certificate.
    fn prepare(&self, node: &mut Node) -> Result<PemFiles> {
        node.add_flags(&["--backup-to", &self.backup_target, "--memory-limit", MEMORY_LIMIT]);
        let (host, _port) = node.peer.rsplit_once(':').context("a peer address has no port")?;
        self.issue(&["node", &node.name, "--host", host, "--host", &self.source_host])?;
        Ok(self.files(&node.name))
    }

    fn admin_command(&self, endpoints: &[String]) -> Command {
        let mut command = self.kvctl(User::Root);
        command.args(["--endpoints", &endpoints.join(","), "--timeout", "30s"]);
        command
    }

    fn issue(&self, arguments: &[&str]) -> Result<()> {
        run(Command::new(&self.kvctl).arg("cert").args(arguments).arg("--dir").arg(&self.secrets))
    }

    fn files(&self, name: &str) -> PemFiles {
        PemFiles {
            ca: self.secrets.join("ca.pem"),
            certificate: self.secrets.join(format!("{name}.pem")),
            key: self.secrets.join(format!("{name}-key.pem")),
        }
    }

    fn password_file(&self, user: User) -> PathBuf {
        self.secrets.join(format!("{}.password", user.name()))
    }
}

/// `flags` are those for the CA, the certificate and the key.
fn add_tls_flags(node: &mut Node, flags: [&str; 3], files: &PemFiles) {
    for (flag, file) in flags.into_iter().zip([&files.ca, &files.certificate, &files.key]) {
        node.add_flags(&[flag, &file.to_string_lossy()]);
    }
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot start {command:?}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {}", output.status, error.trim());
    Ok(())
}
