#!/bin/sh
# The kvd of `cargo xtask cluster-up`, whose first build omits the S3 client. This script builds the whole program if an
# argument or a variable names a bucket, or a settings file that can name one.
here=$(dirname "$0")
target=$(cd "$here/../.." && pwd)
case "$* $(env | grep -E '^(KV|ETCD)_')" in
    *s3://* | *-config* | *_CONFIG*)
        (
            cd -P "$here/source" || exit
            # The variables of `cargo xtask` would make cargo run the build scripts again.
            for name in $(env | grep -oE '^CARGO_(PKG|MANIFEST)_[A-Z_]+'); do unset "$name"; done
            cargo build --profile quick --target-dir "$target" --bin kvd --bin kvctl < /dev/null
        ) || exit
        ;;
esac
exec "$target/quick/kvd" "$@"
