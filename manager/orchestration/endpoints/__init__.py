"""The endpoint stream, which any manager can serve to netproxies."""
