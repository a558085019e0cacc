"""Power cuts and partitions on three managers, and the recipes in examples/failover/."""
