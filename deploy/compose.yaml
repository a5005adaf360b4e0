# A durable server of two data nodes and a witness, on local ports 6379 to 6381:
#
#   docker compose -f deploy/compose.yaml up --build --wait server
#   valkey-cli
#
# A cluster of three shards with two data nodes each, and one shared witness:
#
#   docker compose -f deploy/compose.yaml up --build
#   valkey-cli -c -h 172.30.7.11
#
# The cluster's nodes have fixed addresses, which are reachable from a Linux host. The `form`
# service makes the cluster match cluster.toml, and exits.
name: holdfast

x-node: &node
  image: holdfast
  restart: unless-stopped
  stop_grace_period: 30s

x-server: &server
  <<: *node
  profiles: [server]
  command: --durability quorum --durable-nodes server:6379 server2:6379 server-witness:6379
  healthcheck:
    test: [CMD, valkey-cli, -e, ping]
    interval: 5s
    start_period: 5m

services:
  server:
    <<: *server
    # Only one service of each deployment builds the image, because concurrent builds can fail.
    build: &build
      context: ..
      dockerfile: deploy/Dockerfile
    depends_on: [server2, server-witness]
    ports: ["127.0.0.1:6379:6379"]
    volumes: ["server:/data"]
  server2:
    <<: *server
    ports: ["127.0.0.1:6380:6379"]
    volumes: ["server2:/data"]
  server-witness:
    <<: *server
    command: >-
      --durability quorum --durable-nodes server:6379 server2:6379 server-witness:6379
      --witness yes
    ports: ["127.0.0.1:6381:6379"]
    volumes: ["server-witness:/data"]

  data1:
    <<: *node
    build: *build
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
    command: [holdfast, apply, --yes, /etc/cluster.toml]
    volumes: ["./cluster.toml:/etc/cluster.toml:ro,z"]
    networks: [cluster]
    # The command fails until the nodes have started.
    restart: on-failure:20

networks:
  cluster:
    ipam:
      config: [{subnet: 172.30.7.0/24}]

volumes: {server: {}, server2: {}, server-witness: {},
          data1: {}, data2: {}, data3: {}, data4: {}, data5: {}, data6: {}, witness: {}}
