//! The directory that `kvd init` writes, and the ways into the cluster that its files give.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::command::ROOT;
use kv_client::internal::authority::{Authority, CA_NAME, Issued, Subject, certificates_in, forever};
use kv_client::internal::escape::printable;
use kv_client::internal::input::arguments::items;
use kv_client::internal::input::text::decode;
use kv_client::tls::{Tls, TlsConnector, TlsFiles};
use kv_client::{Client, Context, Options, TcpConnector};
use raft_net::internal::{read_pem, read_small_file};
use serde::Deserialize;
use tempfile::NamedTempFile;
use toml::{Spanned, Value};

use crate::config::{RouteArgs, client_addresses};

pub(super) const CONFIG: &str = "kvd.toml";
pub(super) const CONTEXT: &str = "root.context";
pub(super) const CA: &str = "ca.pem";

/// The settings of a config file that say where the cluster and its CA are.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Settings {
    tls_ca: Spanned<String>,
    tls_ca_key: Spanned<String>,
    machines: Option<Value>,
    client: Option<String>,
}

/// A cluster's config file, with its CA.
pub(super) struct ClusterConfig {
    text: String,
    settings: Settings,
    /// The certificates of `tls-ca`.
    pub(super) bundle: String,
    pub(super) authority: Authority,
}

impl ClusterConfig {
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let path = dir.join(CONFIG);
        let in_file = || path.display().to_string();
        let text = decode(&read_small_file(&path).with_context(in_file)?).with_context(in_file)?;
        // The parser's error would quote the file.
        let settings: Settings = toml::from_str(&text).ok().with_context(|| {
            format!("{} needs tls-ca and tls-ca-key: check it with kvd config --config", path.display())
        })?;
        let bundle = read_pem(settings.tls_ca.get_ref().as_ref()).context("tls-ca").with_context(in_file)?;
        let key =
            read_pem(settings.tls_ca_key.get_ref().as_ref()).context("tls-ca-key").with_context(in_file)?;
        let authority = Authority::new(&bundle, &key).context("cannot use tls-ca").with_context(in_file)?;
        Ok(Self { bundle: certificates_in(&bundle), text, settings, authority })
    }

    /// Returns the file's text with another CA. Its other settings and its comments stay.
    pub(super) fn with_ca(&self, bundle: &str, key: &str) -> String {
        let mut edits = [(self.settings.tls_ca.span(), bundle), (self.settings.tls_ca_key.span(), key)];
        edits.sort_by_key(|(span, _)| span.start);
        let mut config = self.text.clone();
        for (span, text) in edits.into_iter().rev() {
            config.replace_range(span, &Value::from(text).to_string());
        }
        config
    }

    /// The client addresses of `root`'s context, which may be newer than the list of machines, or else of that list.
    pub(super) fn endpoints(&self, root: Option<&Context>) -> Vec<String> {
        if let Some(root) = root {
            return root.endpoints.clone();
        }
        let machines = match &self.settings.machines {
            Some(Value::Array(hosts)) => items(hosts.iter().filter_map(Value::as_str).map(str::to_owned)),
            Some(Value::String(hosts)) => items(hosts.split(',').map(str::to_owned)),
            _ => Vec::new(),
        };
        client_addresses(&machines, self.settings.client.as_deref())
    }

    /// A client that logs in as `root` with the CA's key. Its certificate exists only in memory.
    pub(super) fn client(&self, endpoints: &[String], timeout: Duration) -> Result<Client> {
        ensure!(!endpoints.is_empty(), "{CONFIG} lists no machines: add --endpoints");
        let subject = Subject::Login(ROOT.to_owned(), self.authority.root_login_id());
        let Issued { certificate, key } = self.authority.issue(&subject, forever())?;
        let identity = Some((certificate.into(), key.into()));
        let tls = Tls::load(TlsFiles { authority: self.bundle.clone().into(), identity })?;
        let connector = TlsConnector::new(TcpConnector, Arc::new(tls));
        let client = Client::with_connector(endpoints, client_options(timeout), connector)?;
        client.allow_relays();
        Ok(client)
    }
}

pub(super) fn client_options(timeout: Duration) -> Options {
    Options { deadline: timeout, connect_timeout: timeout, exactly_once: false, ..Options::default() }
}

/// The addresses to connect to: those of the command line, or else `known`.
pub(super) fn route(args: &RouteArgs, known: &[String]) -> Vec<String> {
    match args.endpoints.is_empty() {
        true => known.to_vec(),
        false => args.endpoints.iter().map(ToString::to_string).collect(),
    }
}

pub(super) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

/// Each CA has its own name, so that a verifier that trusts two of them finds the right one.
pub(super) fn new_ca() -> Result<Issued> {
    Ok(Authority::create(&format!("{CA_NAME} {:08x}", rand::random::<u32>()), forever())?)
}

/// Writes private files durably, each one whole or not at all. The config file must come last, so that no cluster can
/// start whose password was lost.
pub(super) fn create_files(dir: &Path, files: &[(&str, String)]) -> Result<()> {
    for (name, _) in files {
        let path = dir.join(name);
        ensure!(
            path.symlink_metadata().is_err(),
            "{} already exists, so nothing was written: choose another directory",
            path.display()
        );
    }
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    for (name, text) in files {
        let path = dir.join(name);
        let write = || {
            let mut file = NamedTempFile::new_in(dir)?;
            file.write_all(text.as_bytes())?;
            file.as_file().sync_all()?;
            file.persist_noclobber(&path)?;
            File::open(dir)?.sync_all()
        };
        write().with_context(|| {
            format!("cannot write {}; remove the files above before you retry", path.display())
        })?;
        writeln!(io::stdout(), "created {}", printable(&path.to_string_lossy()))?;
    }
    Ok(())
}
