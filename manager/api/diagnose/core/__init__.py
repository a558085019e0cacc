"""Comparison of the network state reported by managers and netproxies."""
