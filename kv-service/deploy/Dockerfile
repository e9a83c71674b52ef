# Builds an image with kvd and kvctl. Run this command in the top folder of the repository:
#
#   docker build -t kvd:0.1.4 -f kv-service/deploy/Dockerfile .
FROM rust:1.95-slim-trixie AS build
WORKDIR /source
COPY . .
RUN cargo build --locked --release --bin kvd --bin kvctl
# The image contains only the programs, the system libraries that they load, and the authorities of the system.
RUN set -e; \
    mkdir -p /image/usr/bin /image/etc /data; \
    cp --parents /etc/ssl/certs/ca-certificates.crt /image; \
    echo 'hosts: files dns' > /image/etc/nsswitch.conf; \
    for program in kvd kvctl; do \
        strip --strip-debug -o /image/usr/bin/$program target/release/$program; \
        ldd target/release/$program | grep -o '/[^ ]*' | xargs cp --dereference --parents --target-directory=/image; \
    done

FROM scratch
COPY --from=build /image /
COPY --from=build --chown=10001:10001 /data /var/lib/kvd
USER 10001:10001
ENV KV_DIR=/var/lib/kvd KV_CLIENT=0.0.0.0:7101 KV_PEER=0.0.0.0:7201
VOLUME /var/lib/kvd
EXPOSE 7101 7201
# This read needs no leader, so a lost majority does not make the surviving nodes unhealthy. If the cluster
# has users, set KV_USER and KV_PASSWORD_FILE to a user that may read the prefix "health".
# kvctl does not see the flags of kvd, so set TLS with the variables KV_TLS_CA, KV_TLS_CERT and
# KV_TLS_KEY.
HEALTHCHECK --interval=10s --timeout=6s --start-period=15m \
    CMD ["kvctl", "--endpoints-only", "get", "--consistency", "serializable", "--prefix", "health"]
ENTRYPOINT ["kvd"]
CMD ["run"]
