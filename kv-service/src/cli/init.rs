//! `kvd init`: writes the files of a cluster whose nodes issue their own certificates.

use std::io::{self, Write};
use std::process::ExitCode;

use kv_client::Context;
use kv_client::command::ROOT;
use kv_client::internal::escape::shell_word;
use toml::Value;

use super::cluster_files::{CA, CONFIG, CONTEXT, create_files, new_ca};
use super::{Outcome, exit_with_usage};
use crate::config::InitArgs;
use crate::store::bcrypt;

/// etcd's default, so that etcd can verify the passwords after a rollback.
const BCRYPT_COST: u8 = 10;

pub(super) fn init(args: &InitArgs) -> Outcome {
    args.check().unwrap_or_else(|error| exit_with_usage(&error));
    if let Some(warning) = args.fault_tolerance_warning() {
        writeln!(io::stderr(), "warning: {warning}")?;
    }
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
