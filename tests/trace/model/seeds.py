"""The command line that checks a range of random sequences."""

from __future__ import annotations

import argparse
from collections.abc import Callable


def check_seeds(description: str, find_failure: Callable[[int], str]) -> int:
    """Check the seeds that the command line names, and return 1 if any fails.

    `find_failure` returns a seed's report, or "" if it passes.
    """
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("first_seed", type=int)
    parser.add_argument("count", type=int)
    args, failures = parser.parse_args(), 0
    for seed in range(args.first_seed, args.first_seed + args.count):
        if report := find_failure(seed):
            failures += 1
            print(report, flush=True)
    print(f"{args.count} sequences, {failures} failed")
    return int(failures > 0)
