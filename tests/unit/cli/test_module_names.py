"""The names of the CLI's modules must say what distinguishes them."""

import itertools
from pathlib import Path

import skep.cli

SUFFIXES = ("s", "es", "y", "ing")


def test_no_two_modules_differ_only_by_a_suffix() -> None:
    modules = sorted(Path(skep.cli.__file__).parent.rglob("*.py"))
    confusable = [
        (first.name, second.name)
        for first, second in itertools.permutations(modules, 2)
        if second.stem in {first.stem + suffix for suffix in SUFFIXES}
    ]
    assert confusable == []
