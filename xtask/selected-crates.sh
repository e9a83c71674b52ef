#!/bin/sh
# Skips the tests of all crates but those in SELECTED_CRATES, for `cargo xtask test -p`. Cargo calls this script
# with a test program, or with the options of rustdoc for the doctests.
case " $SELECTED_CRATES " in *" $CARGO_PKG_NAME "*) ;; *) exit 0 ;; esac
case $1 in -*) exec rustdoc "$@" ;; *) exec "$@" ;; esac
