"""The comparison with etcd. `driver` runs the `scenarios`, each on a new `cluster`."""
