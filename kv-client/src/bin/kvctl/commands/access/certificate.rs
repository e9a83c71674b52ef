//! `kvctl user add --cert`: has the cluster sign a new key, which never leaves this machine.

use std::fs::DirBuilder;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use kv_client::Client;
use kv_client::command::{AccessChange, CertificateLogin};
use kv_client::internal::authority::{certificates_in, login_id, new_key};
use raft_net::internal::{expiries_in, read_pem};
use rcgen::PublicKeyData;

use crate::commands::context;
use crate::exit::Usage;
use crate::options::Global;
use crate::output_file::AtomicFile;

/// The files of a user's certificate, which may be written.
pub(super) struct CertificateFiles {
    user: String,
    certificate: PathBuf,
    key: PathBuf,
    ca: PathBuf,
    /// The certificates with which the client will verify the nodes.
    trusted: String,
    /// The name of the CA that signs.
    authority: String,
    has_login: bool,
}

impl CertificateFiles {
    /// Checks that the cluster can issue the certificate, and that its files would replace only their predecessors.
    pub(super) async fn prepare(client: &Client, global: &Global, user: &str, dir: PathBuf) -> Result<Self> {
        let certificates =
            client.certificates().await?.context("--cert needs release 0.1.11 on all members")?;
        let authority = certificates.authority.map_err(cannot_issue)?;
        let trusted =
            context::connection_ca(global)?.ok_or(Usage("--cert needs the cluster's CA: add --tls-ca"))?;
        let trusts = |subject: &str| expiries_in(trusted.as_ref()).iter().any(|ca| ca.subject == subject);
        ensure!(
            !certificates.predecessor.is_some_and(|old| trusts(&old)) || trusts(&format!("CN={authority}")),
            "the CA is being rotated, and this connection has only the old one, so the files would stop working: use the \
             root.context or ca.pem from kvd rotate-ca"
        );
        let login = certificates.logins.get(user).map(|login| login.id);
        // The name must neither leave the directory, nor take the place of the CA.
        let stem = if user == "ca" { "user-ca".to_owned() } else { user.replace('/', "_") };
        let files = Self {
            user: user.to_owned(),
            certificate: dir.join(format!("{stem}.pem")),
            key: dir.join(format!("{stem}-key.pem")),
            ca: dir.join("ca.pem"),
            trusted,
            authority,
            has_login: login.is_some(),
        };
        files.check_replaceable(login)?;
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.with_context(|| format!("cannot create {}", dir.display()))?;
        Ok(files)
    }

    /// The files of the user's current login may be replaced, as may those of a deleted user of this cluster.
    fn check_replaceable(&self, login: Option<u128>) -> Result<()> {
        let earlier = expiries_in(&self.certificate).into_iter().next();
        let earlier_login = earlier.as_ref().and_then(|certificate| login_id(&certificate.uris));
        if earlier_login.is_some() && earlier_login == login {
            return Ok(());
        }
        let has_same_ca = read_pem(&self.ca).is_ok_and(|text| certificates_in(&text) == self.trusted);
        let refuse = |path: &Path, what| {
            format!("{} is {what}, so nothing was changed: choose another directory", path.display())
        };
        ensure!(has_same_ca || !self.ca.exists(), refuse(&self.ca, "another CA than this cluster's"));
        let is_predecessor = has_same_ca && earlier_login.is_some();
        for path in [&self.certificate, &self.key] {
            ensure!(
                is_predecessor || !path.exists(),
                refuse(path, "not from user add --cert in this cluster")
            );
        }
        Ok(())
    }

    pub(super) async fn issue(self, client: &Client) -> Result<()> {
        if !self.has_login {
            self.record(client, self.authority.clone()).await?;
        }
        let key = new_key()?;
        let signed = client.sign_certificate(self.user.clone(), key.der_bytes().to_vec()).await?;
        let signed = signed.map_err(cannot_issue)?;
        // All are complete before the first is renamed, because a running client may read them at any time. The certificate
        // comes first, because it is what lets a repeated command replace the others.
        let contents = [
            (&self.certificate, &signed.chain),
            (&self.key, &key.serialize_pem()),
            (&self.ca, &self.trusted),
        ];
        let mut complete = Vec::new();
        for (path, text) in contents {
            complete
                .push((path, write(path, text).with_context(|| format!("cannot write {}", path.display()))?));
        }
        for (path, file) in complete {
            file.finish().with_context(|| format!("cannot write {}", path.display()))?;
        }
        contents.iter().try_for_each(|(path, _)| context::report(path))?;
        // A CA rotation counts the user as done from here on, so the files had to come first.
        if self.has_login || signed.login.authority != self.authority {
            self.record(client, signed.login.authority).await?;
        }
        Ok(())
    }

    /// The id is always new. The cluster ignores it if the user has one, and an old one could revive a deleted user's.
    async fn record(&self, client: &Client, authority: String) -> Result<()> {
        let login = CertificateLogin::new(rand::random(), authority);
        Ok(client.change_access(AccessChange::Certify { name: self.user.clone(), login }).await?)
    }
}

fn write(path: &Path, text: &str) -> std::io::Result<AtomicFile> {
    let mut file = AtomicFile::create(path)?;
    file.write_all(text.as_bytes())?;
    file.sync()?;
    Ok(file)
}

fn cannot_issue(reason: String) -> anyhow::Error {
    anyhow!(reason).context("the node cannot issue a certificate")
}
