# Runs three nodes on one machine. See docs/install.md for usage.
version: "3.8"

x-node: &node
  image: kvd:0.1.11
  build:
    context: ../..
    dockerfile: kv-service/deploy/Dockerfile
  restart: unless-stopped

x-cluster: &cluster
  KV_JOIN: n1:7201,n2:7201,n3:7201
  KV_QUOTA: 1GiB

services:
  n1:
    <<: *node
    environment:
      <<: *cluster
      KV_NAME: n1
      KV_ADVERTISE_CLIENT: n1:7101
      KV_ADVERTISE_PEER: n1:7201
    ports: ["127.0.0.1:7101:7101"]
    volumes: ["n1:/var/lib/kvd"]
  n2:
    <<: *node
    environment:
      <<: *cluster
      KV_NAME: n2
      KV_ADVERTISE_CLIENT: n2:7101
      KV_ADVERTISE_PEER: n2:7201
    ports: ["127.0.0.1:7102:7101"]
    volumes: ["n2:/var/lib/kvd"]
  n3:
    <<: *node
    environment:
      <<: *cluster
      KV_NAME: n3
      KV_ADVERTISE_CLIENT: n3:7101
      KV_ADVERTISE_PEER: n3:7201
    ports: ["127.0.0.1:7103:7101"]
    volumes: ["n3:/var/lib/kvd"]

volumes:
  n1:
  n2:
  n3:
