"""Network benchmarks. Run them with `python -m bench.net`."""
