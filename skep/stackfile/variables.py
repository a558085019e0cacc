"""Interpolates variables throughout a tree, except in keys and other tools' extension fields."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from skep.stackfile import keys, nodes
from skep.stackfile.errors import Mark, at, error_at
from skep.stackfile.interpolate import BadVariable, Budget, interpolate

# As in Compose, this holds the stack name and overrides the value from the environment.
NAME_VARIABLE = "COMPOSE_PROJECT_NAME"
# As in Compose, a comma-separated list of active profiles. "*" activates all of them.
PROFILES_VARIABLE = "COMPOSE_PROFILES"
ALL_PROFILES = "*"
# The keys of these maps are user-defined, so an "x-" prefix does not mark an extension.
_NAMED = frozenset(
    {
        *("services", "environment", "labels", "networks", "driver_opts", "volumes", "configs"),
        *("secrets", "annotations", "sysctls", "storage_opt", "extra_hosts", "options"),
        "depends_on",
    }
)


def name_in(trees: Iterable[nodes.Node], environ: Mapping[str, str]) -> str:
    """Return the interpolated `name` from a stack's files, or "" if it is missing or invalid."""
    name = ""
    for tree in trees:
        for key, value in tree.entries if isinstance(tree, nodes.Mapping) else ():
            if key.text == "name" and isinstance(value, nodes.Scalar) and not value.is_null:
                name = value.text
    try:
        return interpolate(name, environ).text
    except BadVariable:
        return ""


class Variables:
    """Interpolates variables in trees, and warns once about each unset variable.

    With `raw`, trees are returned unchanged.
    """

    def __init__(
        self, environ: Mapping[str, str], warn: Callable[[str], None], *, is_raw: bool = False
    ) -> None:
        self._is_raw = is_raw
        self.environ = environ
        self._warn = warn
        self._budget = Budget()
        self._told: set[str] = set()
        # Nodes that are shared through aliases are interpolated once. Holding a reference to them
        # prevents their `id()` from being reused.
        self._done: dict[tuple[int, bool], tuple[nodes.Node, nodes.Node]] = {}

    def beside(self, others: Mapping[str, str]) -> Variables:
        """Return a copy that falls back to `defaults` for variables that are not set."""
        merged = Variables({**others, **self.environ}, self._warn, is_raw=self._is_raw)
        merged._budget = self._budget
        return merged

    def put_in(self, node: nodes.Node, *, is_named: bool = False) -> nodes.Node:
        """Return the interpolated tree. If a scalar fails, the error is stored in that scalar."""
        if self._is_raw:
            return node
        if isinstance(node, nodes.Scalar):
            return self._scalar(node) if "$" in node.text else node
        key = (id(node), is_named)
        if key not in self._done:
            self._done[key] = (node, self._compound(node, is_named))
        return self._done[key][1]

    def _compound(self, node: nodes.Sequence | nodes.Mapping, is_named: bool) -> nodes.Node:
        if isinstance(node, nodes.Sequence):
            return replace(node, items=tuple(self.put_in(item) for item in node.items))
        entries = []
        for name, value in node.entries:
            if is_named or not name.text.startswith("x-") or name.text in keys.EXTENSIONS:
                is_map_of_names = not is_named and name.text in _NAMED
                value = self.put_in(value, is_named=is_map_of_names)
            entries.append((name, value))
        return replace(node, entries=tuple(entries))

    def _scalar(self, node: nodes.Scalar) -> nodes.Scalar:
        try:
            result = interpolate(node.text, self.environ, self._budget)
        except BadVariable as error:
            return replace(node, error=error_at(_dollar(node, error.position), str(error)))
        for name, position in result.unset.items():
            if name not in self._told:
                self._told.add(name)
                location = at(_dollar(node, position))
                self._warn(
                    f"{location}: variable '{name}' is not set; defaulting to an empty string"
                )
        return replace(node, text=result.text, is_plain=False, dollars=())


def _dollar(node: nodes.Scalar, position: int) -> Mark:
    if not node.dollars:
        return node.mark
    return node.dollars[node.text.count("$", 0, position)]
