//! `tidy`: enforces the repository conventions that the compiler and clippy do not check.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;

use crate::tidy::{RULES, Tree};
use crate::workspace;

#[derive(Debug, Default, clap::Args)]
pub(crate) struct Args {
    /// Check the workspace in this directory [default: this workspace]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let root = args.root.as_deref().unwrap_or_else(|| workspace::root());
    let tree = Tree::load(root)?;
    let mut violations = 0;
    for rule in RULES {
        let mut findings = (rule.check)(&tree);
        findings.sort();
        for finding in &findings {
            println!("{}:{}: {}: {}", finding.path, finding.line, rule.name, finding.message);
        }
        violations += findings.len();
    }
    if violations > 0 {
        eprintln!(
            "tidy: found {violations} violations (checked {} rules in {} files)",
            RULES.len(),
            tree.files.len()
        );
        return Ok(ExitCode::FAILURE);
    }
    eprintln!("tidy: no violations (checked {} rules in {} files)", RULES.len(), tree.files.len());
    Ok(ExitCode::SUCCESS)
}
