# Builds two images. Run these commands from the repository root:
#
#   docker build -t kvd:0.1.11 -f kv-service/deploy/Dockerfile .
#   docker build -t kvd-etcd:0.1.11 --target etcd -f kv-service/deploy/Dockerfile .
#
# In an unpacked release archive, use -f deploy/Dockerfile to package the prebuilt binaries. A stage also
# reuses any binaries that its base image already has. In both cases, the binaries must match the base image's
# C library.
ARG BUILD_IMAGE=rust:1.100-slim-trixie
ARG TOOLS_IMAGE=debian:trixie-slim

FROM ${BUILD_IMAGE} AS build
WORKDIR /source
COPY . .
RUN if [ -x bin/kvd ]; then mkdir -p /usr/bin && cp bin/kvd bin/kvctl /usr/bin; fi
RUN command -v kvd || cargo build --locked --profile dist --bin kvd --bin kvctl
RUN command -v kvd || cp target/dist/kvd target/dist/kvctl /usr/bin
# The data directory is world-writable so that any --user works; the files in it have mode 600. The images
# contain only the binaries, their shared libraries and the system CA certificates.
RUN set -e; \
    mkdir -p /image/etc /data /links; \
    mkdir -m 1777 /data/kvd; \
    cp --parents /etc/ssl/certs/ca-certificates.crt /image; \
    echo 'hosts: files dns' > /image/etc/nsswitch.conf; \
    ln -s /usr/bin/kvd /links/etcd; \
    for program in /usr/bin/kvd /usr/bin/kvctl; do \
        cp --dereference --parents $program $(ldd $program 2> /dev/null | grep -o '/[^ ]*') /image; \
    done

FROM ${TOOLS_IMAGE} AS tools
RUN command -v etcdutl || { apt-get update && apt-get install -y --download-only --no-install-recommends etcd-client etcd-server && \
        for package in /var/cache/apt/archives/etcd-*.deb; do dpkg -x $package /; done; }
RUN set -e; \
    mkdir -p /image/usr/local/bin /image/var/lib; \
    mkdir -m 1777 /image/tmp /image/var/etcd /image/var/lib/etcd; \
    for program in /usr/bin/etcdctl /usr/bin/etcdutl; do \
        cp $program /image/usr/local/bin; \
        for library in $(ldd $program 2> /dev/null | grep -o '/[^ ]*'); do cp --dereference --parents $library /image; done; \
    done

# A drop-in replacement for the etcd image, with the same paths, user, ports and environment variables.
FROM scratch AS etcd
COPY --from=tools /image /
COPY --from=build /image /
COPY --from=build /links /usr/local/bin
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]

FROM scratch AS kvd
COPY --from=build /image /
COPY --from=build --chown=10001:10001 /data /var/lib
USER 10001:10001
ENV KV_DIR=/var/lib/kvd KV_CLIENT=0.0.0.0:7101 KV_PEER=0.0.0.0:7201 KV_ALONE_WITHOUT_JOIN=true
VOLUME /var/lib/kvd
EXPOSE 7101 7201
# The health check passes without a leader, so surviving nodes stay healthy when quorum is lost. kvctl cannot
# see kvd's flags, so configure TLS through KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY.
HEALTHCHECK --interval=10s --timeout=6s --start-period=15m CMD ["kvctl", "health"]
ENTRYPOINT ["kvd"]
CMD ["run"]
