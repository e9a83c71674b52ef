#!/bin/sh
# Wraps rustc in the test build, because a profile of cargo has only one opt-level for all targets of a crate.
# Optimisation makes the build of a target about four times as long, so only targets that compute much get it.
# Cargo does not notice a change of this file: run `cargo clean --workspace` after one.
case " $* " in
    *" --crate-type lib "*) exec "$@" ;;
    *" --test "*) kind=tests ;;
    *) kind=program ;;
esac
# The copy of kv-service with the seeded bugs runs only a few seeds.
case $CARGO_PKG_NAME-$CARGO_PKG_VERSION in kv-service-*+seeded) kind=seeded ;; esac
case "$CARGO_PKG_NAME $CARGO_CRATE_NAME $kind" in
    "kv-service kvd program" | "kv-service chaos program") exec "$@" ;;
    # The simulations, and the enumerations of crash states.
    "raft-core sim program" | "raft-core explore program" | "kv-service kv_service tests" | "raft-log it tests") exec "$@" ;;
    *) exec "$@" -C opt-level=0 ;;
esac
