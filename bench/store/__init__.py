"""Store benchmarks, compared with etcd."""
