# The kvd of `cargo xtask cluster-up`, whose first build omits the S3 client. This script builds the whole program if an
# argument or a variable names a bucket, or a settings file that can name one.
# xtask writes the first lines, which set the absolute paths `source`, `target`, `folder` and `cargo`.
program=$folder/small/kvd
case " $* $(env | grep -E '^(KV|ETCD)_')" in
    *s3://* | *" --config"* | *" -config-file"* | *KV_CONFIG=* | *ETCD_CONFIG_FILE=*) program=$folder/whole/kvd ;;
esac
if [ "$program" -ot "$folder/small/kvd" ]; then
    echo "building kvd with the S3 client" >&2
    (
        # The variables of `cargo xtask` would make cargo run the build scripts again.
        unset "${!CARGO_PKG_@}" "${!CARGO_MANIFEST_@}"
        cd "$source" &&
            PATH=$PATH:${cargo%/*} "$cargo" build --profile quick --target-dir "$target" --bin kvd --bin kvctl &&
            install -D "$target/quick/kvd" "$program.$$" && mv "$program.$$" "$program"
    ) < /dev/null || exit
fi
# kvd behaves as etcd when a link gives it that name.
exec -a "$0" "$program" "$@"
