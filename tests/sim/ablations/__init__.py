"""Ablations: each disables one safeguard, to prove that the simulator detects its absence."""
