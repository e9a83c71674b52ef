# Runs three nodes on one machine, with the files from kvd init DIR n1 n2 n3. See docs/install.md for usage.
version: "3.8"

x-node: &node
  image: kvd:0.1.11
  restart: unless-stopped
  # Only their owner can read the files.
  user: "${KVD_UID:?}"
  environment:
    KV_CONFIG: /etc/kvd/kvd.toml
    # For kvctl, which also runs the health check.
    KV_CONTEXT: /etc/kvd/root.context
    KV_ENDPOINTS: 127.0.0.1:7101

services:
  n1:
    <<: *node
    ports: ["127.0.0.1:7101:7101"]
    volumes: ["n1:/var/lib/kvd", "${KVD_FILES:?}:/etc/kvd:ro"]
  n2:
    <<: *node
    ports: ["127.0.0.1:7102:7101"]
    volumes: ["n2:/var/lib/kvd", "${KVD_FILES:?}:/etc/kvd:ro"]
  n3:
    <<: *node
    ports: ["127.0.0.1:7103:7101"]
    volumes: ["n3:/var/lib/kvd", "${KVD_FILES:?}:/etc/kvd:ro"]

volumes:
  n1:
  n2:
  n3:
