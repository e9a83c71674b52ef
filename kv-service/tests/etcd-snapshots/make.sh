#!/usr/bin/env bash
# Usage: make.sh ETCD FILE. Saves a small snapshot of the server ETCD, with branch pages and a value of several pages.
set -euo pipefail
host=${NET:-127.29.0}.1 dir=$(mktemp -d)
export ETCDCTL_ENDPOINTS=http://$host:23790
"$1" --data-dir "$dir" --bcrypt-cost 4 --listen-peer-urls "http://$host:23800" \
    --listen-client-urls "$ETCDCTL_ENDPOINTS" --advertise-client-urls "$ETCDCTL_ENDPOINTS" 2> /dev/null &
trap 'kill $!; wait; rm -r "$dir"' EXIT
for value in 2 3 4; do etcdctl put a $value; done
for number in 5 6 7 8 9; do etcdctl put long/$number "$(printf "%0$((number * 500))d" 0)"; done
printf '\nput c 10\ndel long/5\nput b 10\n\n\n' | etcdctl txn
etcdctl put leased 11 --lease "$(etcdctl lease grant 600 | cut -d ' ' -f 2)"
etcdctl compact 3 --physical
etcdctl user add root:secret
etcdctl user add ann:hers
etcdctl role add reader
etcdctl role grant-permission reader read a
etcdctl user grant-role ann reader
etcdctl defrag
etcdctl auth enable
etcdctl --user root:secret snapshot save "$2"
