//! `kvd init` and `kvd rotate-ca`: write the files of a cluster whose nodes issue their own certificates.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use kv_client::Context;
use kv_client::command::ROOT;
use kv_client::internal::authority::{Authority, CA_NAME, Issued, forever};
use kv_client::internal::escape::{printable, shell_word};
use kv_client::internal::input::text::decode;
use raft_net::internal::{read_pem, read_small_file};
use serde::Deserialize;
use tempfile::NamedTempFile;
use toml::{Spanned, Value};

use super::{Outcome, exit_with_usage};
use crate::config::{InitArgs, RotateCaArgs};
use crate::store::bcrypt;

const CONFIG: &str = "kvd.toml";
const CONTEXT: &str = "root.context";
const CA: &str = "ca.pem";
const TRANSITION: &str = "transition.toml";

/// etcd's default, so that etcd can verify the passwords after a rollback.
const BCRYPT_COST: u8 = 10;

pub(super) fn init(args: &InitArgs) -> Outcome {
    args.check().unwrap_or_else(|error| exit_with_usage(&error));
    let ca = new_ca()?;
    let root = Context::generate(args.endpoints(), ROOT.to_owned(), Some(ca.certificate.clone()));
    let hash = bcrypt::hash(&root.password.0, BCRYPT_COST).expect("a generated password is short");
    let backup = match &args.backup_to {
        Some(target) => format!("backup-to = {}", Value::from(&*target.to_string_lossy())),
        None => "#backup-to = \"s3://bucket/prefix\"".to_owned(),
    };
    let config = format!(
        include_str!("init.toml"),
        machines = Value::from(Vec::from_iter(args.machines.iter().map(|machine| &*machine.0))),
        dir = Value::from(InitArgs::DATA_DIR),
        backup = backup,
        cost = BCRYPT_COST,
        hash = Value::from(bcrypt::encode(&hash)),
        ca = Value::from(&*ca.certificate),
        key = Value::from(ca.key),
    );
    create_files(&args.dir, &[(CA, ca.certificate), (CONTEXT, root.to_toml()), (CONFIG, config)])?;
    let path = |name| shell_word(&args.dir.join(name).to_string_lossy());
    writeln!(
        io::stdout(),
        "\nKeep {CONFIG} and {CONTEXT} secret: each gives full access.\n\
         Start kvd with {} on every machine, as production.md shows. Then run:\n\n  kvctl --context {} status",
        path(CONFIG),
        path(CONTEXT)
    )?;
    Ok(ExitCode::SUCCESS)
}

/// The places of the CA in a config file.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct CaSettings {
    tls_ca: Spanned<String>,
    tls_ca_key: Spanned<String>,
}

impl CaSettings {
    /// Returns `config` with another CA. Its other settings and its comments stay.
    fn replace(&self, config: &str, bundle: &str, key: &str) -> String {
        let mut edits = [(self.tls_ca.span(), bundle), (self.tls_ca_key.span(), key)];
        edits.sort_by_key(|(span, _)| span.start);
        let mut config = config.to_owned();
        for (span, text) in edits.into_iter().rev() {
            config.replace_range(span, &Value::from(text).to_string());
        }
        config
    }
}

/// In the transition, nodes trust both CAs, and send the old CA's certificate for the new one. So they work with nodes
/// and clients that trust either.
pub(super) fn rotate_ca(args: &RotateCaArgs) -> Outcome {
    let path = args.old.join(CONFIG);
    let in_file = || path.display().to_string();
    let config = decode(&read_small_file(&path).with_context(in_file)?).with_context(in_file)?;
    // The parser's error would quote the file.
    let settings: CaSettings = toml::from_str(&config).ok().with_context(|| {
        format!("{} needs tls-ca and tls-ca-key: check it with kvd config --config", path.display())
    })?;
    let old_bundle = read_pem(settings.tls_ca.get_ref().as_ref()).context("tls-ca").with_context(in_file)?;
    let old_key =
        read_pem(settings.tls_ca_key.get_ref().as_ref()).context("tls-ca-key").with_context(in_file)?;
    let old = Authority::new(&old_bundle, &old_key).context("cannot use tls-ca").with_context(in_file)?;
    let new = new_ca()?;
    let link = old.vouch_for(&Authority::new(&new.certificate, &new.key)?)?;

    let mut files = vec![(CA, new.certificate.clone())];
    if args.old.join(CONTEXT).exists() {
        let mut root = Context::read(args.old.join(CONTEXT))?;
        root.ca = Some(new.certificate.clone());
        files.push((CONTEXT, root.to_toml()));
    }
    files.push((TRANSITION, settings.replace(&config, &(old_bundle + &new.certificate + &link), &new.key)));
    files.push((CONFIG, settings.replace(&config, &new.certificate, &new.key)));
    create_files(&args.new, &files)?;
    writeln!(
        io::stdout(),
        "\n1. On one machine at a time, install {TRANSITION} as the config file, and restart kvd.\n\
         2. Give every client the new CA: repeat its kvctl user add --save with the new {CONTEXT}, or copy {CA}.\n\
         3. Install the new {CONFIG} as in step 1. The old CA then gives no access."
    )?;
    Ok(ExitCode::SUCCESS)
}

/// Each CA has its own name, so that a verifier that trusts two of them finds the right one.
fn new_ca() -> Result<Issued> {
    Ok(Authority::create(&format!("{CA_NAME} {:08x}", rand::random::<u32>()), forever())?)
}

/// Writes private files durably, each one whole or not at all. The config file must come last, so that no cluster can
/// start whose password was lost.
fn create_files(dir: &Path, files: &[(&str, String)]) -> Result<()> {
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
