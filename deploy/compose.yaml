# Three shards with two data nodes each, and one shared witness.
#
#   docker compose -f deploy/compose.yaml up --build
#   valkey-cli -c -h 172.30.7.11
#
# The nodes have fixed addresses, which are reachable from a Linux host. The `form` service creates
# the cluster, and does nothing if it already exists.
name: holdfast

x-node: &node
  image: holdfast
  restart: unless-stopped
  stop_grace_period: 30s

services:
  data1:
    <<: *node
    # Only this service builds the image, because concurrent builds of one image can fail.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    command: [--cluster-enabled, "yes", --durability, quorum, --cluster-announce-ip, 172.30.7.11]
    networks: {cluster: {ipv4_address: 172.30.7.11}}
    volumes: ["data1:/data"]
  data2:
    <<: *node
    command: [--cluster-enabled, "yes", --durability, quorum, --cluster-announce-ip, 172.30.7.12]
    networks: {cluster: {ipv4_address: 172.30.7.12}}
    volumes: ["data2:/data"]
  data3:
    <<: *node
    command: [--cluster-enabled, "yes", --durability, quorum, --cluster-announce-ip, 172.30.7.13]
    networks: {cluster: {ipv4_address: 172.30.7.13}}
    volumes: ["data3:/data"]
  data4:
    <<: *node
    command: [--cluster-enabled, "yes", --durability, quorum, --cluster-announce-ip, 172.30.7.14]
    networks: {cluster: {ipv4_address: 172.30.7.14}}
    volumes: ["data4:/data"]
  data5:
    <<: *node
    command: [--cluster-enabled, "yes", --durability, quorum, --cluster-announce-ip, 172.30.7.15]
    networks: {cluster: {ipv4_address: 172.30.7.15}}
    volumes: ["data5:/data"]
  data6:
    <<: *node
    command: [--cluster-enabled, "yes", --durability, quorum, --cluster-announce-ip, 172.30.7.16]
    networks: {cluster: {ipv4_address: 172.30.7.16}}
    volumes: ["data6:/data"]
  witness:
    <<: *node
    command: [--cluster-enabled, "yes", --durability, quorum, --witness, "yes", --cluster-announce-ip, 172.30.7.17]
    networks: {cluster: {ipv4_address: 172.30.7.17}}
    volumes: ["witness:/data"]

  form:
    <<: *node
    depends_on: [data1, data2, data3, data4, data5, data6, witness]
    command: [holdfast, form, "172.30.7.11:6379", "172.30.7.12:6379", "172.30.7.13:6379", "172.30.7.14:6379",
              "172.30.7.15:6379", "172.30.7.16:6379", "172.30.7.17:6379"]
    networks: [cluster]
    restart: "no"

networks:
  cluster:
    ipam:
      config: [{subnet: 172.30.7.0/24}]

volumes: {data1: {}, data2: {}, data3: {}, data4: {}, data5: {}, data6: {}, witness: {}}
