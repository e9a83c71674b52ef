#!/bin/sh
# Cargo calls this script with each test program, and with the options of rustdoc for the doctests of each crate.
# It ignores all crates but those in SELECTED_CRATES. Doctests run, as do those in the directory RELEASED_PROGRAMS.
# A test program is only appended to the file TEST_PROGRAMS, with its directory and its arguments, because xtask starts
# a process for each of its tests.
case " $SELECTED_CRATES " in *" $CARGO_PKG_NAME "*) ;; *) exit 0 ;; esac
case $1 in
    -*)
        rustdoc "$@" || exit
        released=${RELEASED_PROGRAMS-}/$CARGO_PKG_NAME.md
        [ -f "$released" ] || exit 0
        for argument; do
            shift
            case $argument in */src/lib.rs) argument=$released ;; esac
            set -- "$@" "$argument"
        done
        exec rustdoc "$@"
        ;;
    */rust_out) exec "$@" ;;
    *) { printf '%s\0' "$PWD" "$@" && echo; } >> "$TEST_PROGRAMS" ;;
esac
