apiVersion: v2
name: quicraft
description: A durable, replicated, ordered key-value store with the etcd v3 API
type: application
version: 0.1.4
appVersion: 0.1.4
kubeVersion: ">=1.25.0-0"
keywords: [raft, quic, etcd, key-value, database]
