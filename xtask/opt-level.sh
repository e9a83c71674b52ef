#!/bin/sh
# Wraps rustc in the test build, because a profile of cargo has only one opt-level for all targets of a crate.
# Optimisation makes the build of a target about four times as long, so only targets that compute much get it.
# Cargo does not notice a change of this file: run `cargo clean --workspace` after one.
# The seeded bugs of the service need only a few seeds. These crates have their own build results there.
case $PWD/$CARGO_PKG_NAME in */seeded-service/raft-net | */seeded-service/kv-*) exec "$@" -C opt-level=0 ;; esac
case " $* " in
    *" --crate-type lib "*) exec "$@" ;;
    *" --test "*) kind=tests ;;
    *) kind=program ;;
esac
case "$CARGO_PKG_NAME $CARGO_CRATE_NAME $kind" in
    "kv-service kvd program" | "kv-service chaos program") exec "$@" ;;
    # The simulations.
    "raft-core sim program" | "raft-core explore program" | "kv-service kv_service tests") exec "$@" ;;
    "kv-service-replica kv_service_replica tests" | "kv-service-store kv_service_store tests") exec "$@" ;;
    # The enumeration of crash states. Below level 2, a target calls the unoptimised copies of generic functions
    # that its dependencies contain.
    "raft-log it tests") exec "$@" -C opt-level=2 ;;
    *) exec "$@" -C opt-level=0 ;;
esac
