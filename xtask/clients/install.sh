#!/usr/bin/env bash
# Installs real etcd clients in the current directory, from the registries that this machine uses.
# Each client has its own directory. If a client cannot be installed, its directory is missing.
# With the argument etcd-newest, installs only the server that `cargo xtask bench --etcd` measures.
# With the argument etcd-3.5, etcd-3.4-server, grpc, kubernetes, postgresql, proxies or python, installs only that, for one test suite.
# With the arguments bench NAME…, installs only these other programs of that command: kubernetes, etcd-load, grpc, strace.
# With the argument kubernetes-source, installs only what `cargo xtask test conformance` compiles.
# With the argument vm, installs only what `cargo xtask test vm` boots.
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)

# Runs the function $2, which fills the directory $1. Removes the directory again if the function fails.
provide() {
    [ ! -e "$1" ] || return
    mkdir "$1"
    (set -e; "$2" "$1") > "$1.log" 2>&1
    if [ $? != 0 ]; then
        rm -r "$1"
        echo "warning: $1 cannot be installed: $(tail -n 1 "$1.log")" >&2
    fi
}

debian_mirror() {
    apt-get indextargets --format '$(REPO_URI)' 'Identifier: Packages' 'Label: Debian' | head -n 1
}

# Enters the directory $1, and sets `options` so that apt uses the Debian release $2, as if nothing were installed.
use_release() {
    cd "$1"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(debian_mirror) $2 main" > sources.list
    mkdir -p lists/partial cache/archives/partial
    touch status
    options=(-o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=/dev/null
        -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD/cache" -o "Dir::State::status=$PWD/status")
    apt-get "${options[@]}" update
}

# Unpacks these packages in the current directory, without installing them.
extract() {
    apt-get "${options[@]}" download "$@"
    for package in *.deb; do dpkg -x "$package" .; done
    rm -r lists cache
}

# Unpacks the programs of the packages $3… of the Debian release $2 in the directory $1.
unpack() {
    use_release "$1" "$2"
    extract "${@:3}"
    mv usr/bin bin
}

etcd_3_4() { unpack "$1" bookworm etcd-client; }
etcd_3_4_server() { unpack "$1" bookworm etcd-client etcd-server; }
etcd_3_5() { unpack "$1" trixie etcd-client etcd-server; }
etcd_newest() { unpack "$1" sid etcd-server; }

# Unlike Debian's versions, this etcd accepts a token on a WebSocket.
etcd_3_4_9() {
    micromamba create --yes --quiet --prefix "$PWD/$1" --channel conda-forge etcd=3.4.9
}

proxies() {
    mkdir -p "$1/usr/bin"
    unpack "$1" bookworm haproxy nghttp2-proxy libc-ares2 libev4 libjemalloc2 liblua5.3-0 libnghttp2-14 \
        libopentracing-c-wrapper0 libopentracing1
    for program in haproxy nghttpx; do
        printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "$PWD"/usr/lib/*-linux-gnu "$PWD/usr/sbin/$program" > "bin/$program"
        chmod +x "bin/$program"
        "bin/$program" -v
    done
}

python() {
    python3 -m venv "$1"
    "$1/bin/pip" install --quiet --requirement "$here/requirements.txt"
}

# The comparison over gRPC needs grpcio, and the Protobuf compiler that grpcio-tools contains.
grpc() {
    python3 -m venv "$1"
    "$1/bin/pip" install --quiet --no-compile grpcio-tools==1.86.0
}

kubernetes() {
    micromamba create --yes --quiet --prefix "$PWD/$1" --channel conda-forge kubernetes-server=1.34.3 kubernetes-client=1.34.3
}

# The tests of the continuous backup use this server for S3.
seaweedfs() {
    micromamba create --yes --quiet --prefix "$PWD/$1" --channel conda-forge seaweedfs=4.18
}

# The build of the Rust library needs the program protoc and its standard definitions.
rust() {
    ls /usr/include/google/protobuf/descriptor.proto ||
        apt-get install -y --no-install-recommends protobuf-compiler libprotobuf-dev
    cargo fetch --locked --manifest-path "$here/rust/Cargo.toml"
}

postgresql() {
    ls /usr/lib/postgresql/*/bin/initdb || apt-get install -y --no-install-recommends postgresql
    ln -s "$(dirname "$(ls /usr/lib/postgresql/*/bin/initdb | tail -n 1)")" "$1/bin"
}

# Go, and the sources of Kubernetes' API server with the libraries that its storage tests import.
kubernetes_source() {
    use_release "$1" sid
    unused='google-api-dev|google-cloud-dev|aws-sdk|arrow|gonum|mongo|x-tools$|go-github'
    mapfile -t packages < <(apt-get "${options[@]}" --simulate --no-install-recommends install \
        golang-go golang-etcd-server-dev golang-k8s-apiserver-dev | awk '/^Inst golang-/ { print $2 }' | grep -Ev "$unused")
    version=$(apt-cache "${options[@]}" show golang-k8s-apiserver-dev | sed -n 's/^Version: //p')
    extract "${packages[@]}"
    rm ./*.deb
    ln -s usr/lib/go-1.* go
    echo "$version" > version
}

# Unpacked with its own libraries, because installing QEMU would remove a qemu-utils of another version.
qemu() {
    use_release "$1" trixie
    mapfile -t packages < <(apt-get "${options[@]}" --simulate --no-install-recommends install qemu-system-x86 |
        awk '/^Inst (lib|zlib|qemu|seabios)/ { print $2 }')
    extract "${packages[@]}"
    rm ./*.deb
    libraries=$PWD/usr/lib/x86_64-linux-gnu
    mkdir bin
    printf '#!/bin/sh\nexec "%s" --library-path "%s" "%s" -L "%s" -L "%s" "$@"\n' "$libraries/ld-linux-x86-64.so.2" \
        "$libraries" "$PWD"/usr/{bin/qemu-system-x86_64,share/qemu,share/seabios} > bin/qemu-system-x86_64
    chmod +x bin/qemu-system-x86_64
    bin/qemu-system-x86_64 --version
}

# A Debian disk image with systemd, containerd, etcd and sshd. The cloud kernel boots from NVMe without an initramfs.
vm() {
    command -v mmdebstrap || apt-get install -y --no-install-recommends mmdebstrap
    use_release "$1" trixie
    mmdebstrap --variant=apt --skip=chroot/mount --dpkgopt=force-unsafe-io \
        --include=systemd-sysv,dbus,kmod,iproute2,containerd,etcd-server,etcd-client \
        --include=systemd-container,openssh-server,sudo trixie root "$(debian_mirror)"
    extract "$(apt-cache "${options[@]}" depends linux-image-cloud-amd64 | awk '/Depends: linux-image/ { print $2 }')"
    mv boot/vmlinuz-* kernel
    cp -a usr/lib/modules root/usr/lib
    chroot root depmod "$(ls usr/lib/modules)"
    echo node > root/etc/hostname
    echo 127.0.0.1 localhost node > root/etc/hosts
    : > root/etc/resolv.conf
    mkfs.ext4 -q -d root disk.part 8G
    rm -r root usr ./*.deb
    mv disk.part disk
    declare -f vm > recipe
}

if [ "${1-}" = vm ]; then
    provide kubernetes kubernetes
    provide etcd-3.5 etcd_3_5
    declare -f vm | cmp --silent - vm/recipe || rm -rf vm
    provide vm vm
    [ -x qemu/bin/qemu-system-x86_64 ] || rm -rf qemu
    provide qemu qemu
    [ -e kubernetes ] && [ -e etcd-3.5 ] && [ -e vm ] && [ -e qemu ]
    exit
fi
if [ "${1-}" = kubernetes-source ]; then
    [ -e kubernetes-source/version ] || rm -rf kubernetes-source
    provide kubernetes-source kubernetes_source
    exit 0
fi
if [ "${1-}" = etcd-newest ]; then
    # An interrupted download leaves a directory without the program.
    [ -x etcd-newest/bin/etcd ] || rm -rf etcd-newest
    provide etcd-newest etcd_newest
    exit 0
fi
if [ "${1-}" = etcd-3.5 ]; then
    provide etcd-3.5 etcd_3_5
    exit 0
fi
if [ "${1-}" = etcd-3.4-server ]; then
    provide etcd-3.4-server etcd_3_4_server
    exit 0
fi
if [[ ${1-} =~ ^(grpc|kubernetes|postgresql|proxies|python)$ ]]; then
    provide "$1" "$1"
    exit 0
fi
if [ "${1-}" = bench ]; then
    for name in "${@:2}"; do
        case $name in
            kubernetes) provide kubernetes kubernetes ;;
            grpc) provide grpc grpc ;;
            strace) command -v strace > /dev/null || apt-get install -y --no-install-recommends strace >&2 ;;
            etcd-load)
                provide rust rust
                [ ! -e rust ] || cargo build --release --locked --bin etcd-load --features tls \
                    --manifest-path "$here/rust/Cargo.toml" --target-dir rust-target || exit
                ;;
        esac
    done
    exit 0
fi
provide etcd-3.4 etcd_3_4
provide etcd-3.4.9 etcd_3_4_9
provide etcd-3.4-server etcd_3_4_server
provide etcd-3.5 etcd_3_5
provide etcd-newest etcd_newest
provide python python
provide grpc grpc
provide proxies proxies
provide postgresql postgresql
provide kubernetes kubernetes
provide seaweedfs seaweedfs
provide rust rust
# The Rust client is a part of this repository, so a failed build is an error.
if [ -e rust ]; then
    cargo build --quiet --locked --manifest-path "$here/rust/Cargo.toml" --target-dir rust-target &&
        install -D rust-target/debug/rust-etcd-client rust/bin/rust-etcd-client || exit
fi
# Debian keeps no old versions, so these programs have no fixed one.
for package in {etcd-*,proxies}/{etcd,haproxy,nghttp2-proxy}*.deb; do
    [ ! -e "$package" ] || echo "version of ${package%/*}: $(dpkg-deb --show "$package")"
done
[ ! -e postgresql ] || echo "version of $(postgresql/bin/postgres --version)"
# Unwritten files of the installation would delay the syncs of the nodes.
sync
