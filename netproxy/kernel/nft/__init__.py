"""nftables transactions and table contents."""
