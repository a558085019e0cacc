"""On-disk storage for time series."""
