"""Compares the native protocol with the etcd port, etcd and ZooKeeper.

`comparison` runs the `workloads` and `commands` on each `system`: `quicraft`, `etcd` or
`zookeeper`.
"""
