"""Join other machines to a cluster, over SSH or on first boot."""
