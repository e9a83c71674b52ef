#!/bin/sh
# Runs rustdoc with unstable options, for `cargo xtask api`. Only rustdoc gets RUSTC_BOOTSTRAP: if cargo
# had the variable, it would rerun build scripts and check their dependents again.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
