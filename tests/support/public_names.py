"""Compares two versions of tests/data/external-names.txt by the rules of the stability policy."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping

Names = Collection[str]
"""The lines of the file."""

_MEMBER = re.compile(r"(?:message |enum |grpc skep\.v1\.)(\w+)[./](\w+) (\S+).*")


def list_unannounced(old: Names, new: Names, changelog: str) -> list[str]:
    """Return the public names that were removed or changed, but are not in a code span."""
    spans = "\n".join(" ".join(span.split()) for span in re.findall("`([^`]+)`", changelog))
    changed = {*_compare_api(old, new), *_compare_commands(old, new), *_compare_keys(old, new)}
    return sorted(
        name for name in changed if not re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", spans)
    )


def list_unreserved(old: Names, new: Names, reserved: Mapping[str, tuple[int, ...]]) -> list[str]:
    """Return the fields and enum values that have lost a number which is not reserved."""
    numbered = {match.groups() for match in map(_MEMBER.fullmatch, new) if match}
    types = _list_types(new)
    return sorted(
        f"{owner}.{name} = {number}"
        for owner, name, number in (
            match.groups() for match in map(_MEMBER.fullmatch, old) if match
        )
        if owner in types
        and (owner, name, number) not in numbered
        and int(number) not in reserved.get(owner, ())
    )


def _list_types(names: Names) -> set[str]:
    return {match[1] for line in names if (match := re.match(r"(?:message|enum) (\w+)", line))}


def _compare_api(old: Names, new: Names) -> Iterator[str]:
    def list_public(names: Names) -> set[tuple[str, str, str]]:
        return {
            (match[1], match[2], match[0])
            for match in map(_MEMBER.fullmatch, names)
            if match
            and f"internal {match[1]}" not in names
            and f"internal {match[1]}.{match[2]}" not in names
        }

    # If a whole type is gone, it is enough to name the field or method that had it.
    gone = _list_types(old) - {name for name in _list_types(new) if f"internal {name}" not in new}
    for owner, name, line in list_public(old) - list_public(new):
        if owner not in gone:
            yield f"{owner}.{name}" if line.startswith("message") else name


def _list_entries(names: Names, kind: str) -> list[tuple[str, set[str]]]:
    parts = (line.removeprefix(kind).partition("{") for line in names if line.startswith(kind))
    return [(head.strip(), set(members.removesuffix("}").split())) for head, _, members in parts]


def _compare_commands(old: Names, new: Names) -> Iterator[str]:
    flags: dict[str, set[str]] = {}
    for command, members in _list_entries(new, "cli "):
        flags.setdefault(command, set()).update(members)
    for command, members in _list_entries(old, "cli "):
        if command in flags:
            missing = members - flags[command]
            # A removed flag stands for its short form and its choices.
            yield from {name for name in missing if name.startswith("--")} or missing
        elif command.rpartition(" ")[0] in flags:
            yield command


def _compare_keys(old: Names, new: Names) -> Iterator[str]:
    before, after = (
        {frozenset(keys) for _, keys in _list_entries(names, "stack-file ")} for names in (old, new)
    )
    # Sections have no external names, so each is compared with the most similar changed section.
    for keys in before - after:
        yield from min((keys - other for other in after - before), key=len, default=keys)
