apiVersion: v2
name: holdfast
description: A durable in-memory data store for Redis and Valkey clients, with automatic failover
type: application
version: 1.1.0
appVersion: "1.1.0"
# For the `sleep` action of the preStop hook.
kubeVersion: ">=1.30.0-0"
keywords: [redis, valkey, database, key-value]
annotations:
  artifacthub.io/license: BSD-3-Clause
