"""Network diagnostics, merged from the netproxies of all nodes."""
