"""Compares the native protocol with the etcd port, etcd, ZooKeeper and NATS.

`comparison` runs the `workloads` and `commands` on each `system`: `quicraft`, `etcd`, `zookeeper`
or `nats`.
"""
