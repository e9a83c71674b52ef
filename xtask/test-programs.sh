#!/bin/sh
# Cargo calls this script with each test program, and with the options of rustdoc for the doctests of each crate.
# It ignores all crates but those in SELECTED_CRATES. Doctests run. A test program is only appended to the file
# TEST_PROGRAMS, with its directory and its arguments, because xtask starts a process for each of its tests.
case " $SELECTED_CRATES " in *" $CARGO_PKG_NAME "*) ;; *) exit 0 ;; esac
case $1 in
    -*) exec rustdoc "$@" ;;
    */rust_out) exec "$@" ;;
    *) { printf '%s\0' "$PWD" "$@" && echo; } >> "$TEST_PROGRAMS" ;;
esac
