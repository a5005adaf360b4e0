#!/bin/sh
# Runs `holdfast form` on NODES, a space-separated list of HOST or HOST:PORT. The default is the
# cluster nodes of compose.yaml, which does not need this script: it applies cluster.toml.
set -eu
NODES="${NODES:-172.30.7.11 172.30.7.12 172.30.7.13 172.30.7.14 172.30.7.15 172.30.7.16 172.30.7.17}"
nodes=
for node in $NODES; do
    case "$node" in *:*) ;; *) node="$node:6379" ;; esac
    nodes="$nodes $node"
done
# shellcheck disable=SC2086
exec holdfast form $nodes
