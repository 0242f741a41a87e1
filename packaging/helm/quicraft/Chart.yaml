apiVersion: v2
name: quicraft
description: A durable, replicated, ordered key-value store with the etcd v3 API
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.25.0-0"
keywords: [raft, quic, etcd, key-value, database]
