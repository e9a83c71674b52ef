# Builds two images. Run these commands in the top folder of the repository:
#
#   docker build -t kvd:0.1.5 -f kv-service/deploy/Dockerfile .
#   docker build -t kvd-etcd:0.1.5 --target etcd -f kv-service/deploy/Dockerfile .
#
# In the unpacked archive of a release, with -f deploy/Dockerfile, the images get its programs. A base image that
# already has the programs of its stage supplies them too. Both need the same C library.
ARG BUILD_IMAGE=rust:1.95-slim-trixie
ARG TOOLS_IMAGE=debian:trixie-slim

FROM ${BUILD_IMAGE} AS build
WORKDIR /source
COPY . .
RUN if [ -x bin/kvd ]; then mkdir -p /usr/bin && cp bin/kvd bin/kvctl /usr/bin; fi
RUN command -v kvd || cargo build --locked --release --bin kvd --bin kvctl
RUN command -v kvd || for program in kvd kvctl; do \
        strip --strip-debug -o /usr/bin/$program target/release/$program || exit; \
    done
# Under --user, any user can write the data directory. The files in it have the mode 600.
# An image contains only the programs, the system libraries that they load, and the authorities of the system.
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

# Stands in for the image of etcd, with its paths, its user, its ports and its variables.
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
# The check needs no leader, so a lost majority does not make the surviving nodes unhealthy. kvctl does not see the
# flags of kvd, so set TLS with the variables KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY.
HEALTHCHECK --interval=10s --timeout=6s --start-period=15m CMD ["kvctl", "health"]
ENTRYPOINT ["kvd"]
CMD ["run"]
