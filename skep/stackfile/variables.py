"""Replace variables in a whole tree: in values, but not in keys or other programs' extension
fields."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from skep.stackfile import keys, nodes
from skep.stackfile.errors import Mark, at, error_at
from skep.stackfile.interpolate import BadVariable, Budget, interpolate

# As in Compose, the stack's name; it overrides the environment's variable.
NAME_VARIABLE = "COMPOSE_PROJECT_NAME"
# As in Compose: names of profiles, separated by commas; "*" means all.
PROFILES_VARIABLE = "COMPOSE_PROFILES"
ALL_PROFILES = "*"
# Users choose the keys of these maps, so the prefix "x-" means nothing there.
_NAMED = frozenset(
    {
        *("services", "environment", "labels", "networks", "driver_opts", "volumes", "configs"),
        *("secrets", "annotations", "sysctls", "storage_opt", "extra_hosts", "options"),
        "depends_on",
    }
)


def name_in(trees: Iterable[nodes.Node], environ: Mapping[str, str]) -> str:
    """The name that a stack's files give it, with variables replaced; "" if there is no valid
    one."""
    found = ""
    for tree in trees:
        for key, value in tree.entries if isinstance(tree, nodes.Mapping) else ():
            if key.text == "name" and isinstance(value, nodes.Scalar) and not value.is_null:
                found = value.text
    try:
        return interpolate(found, environ).text
    except BadVariable:
        return ""


class Variables:
    """Replaces variables in trees, and warns once of each that isn't set. With `is_raw`, they stay
    as they are."""

    def __init__(
        self, environ: Mapping[str, str], warn: Callable[[str], None], *, is_raw: bool = False
    ) -> None:
        self._is_raw = is_raw
        self.environ = environ
        self._warn = warn
        self._budget = Budget()
        self._told: set[str] = set()
        # Nodes that aliases repeat are replaced once. Keeping them here prevents reuse of their
        # ids.
        self._done: dict[tuple[int, bool], tuple[nodes.Node, nodes.Node]] = {}

    def beside(self, others: Mapping[str, str]) -> Variables:
        """These variables, and others that they don't have."""
        merged = Variables({**others, **self.environ}, self._warn, is_raw=self._is_raw)
        merged._budget = self._budget
        return merged

    def put_in(self, node: nodes.Node, *, is_named: bool = False) -> nodes.Node:
        """The tree with variables replaced. Scalars where this fails hold the error."""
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
            found = interpolate(node.text, self.environ, self._budget)
        except BadVariable as error:
            return replace(node, error=error_at(_dollar(node, error.position), str(error)))
        for name, position in found.unset.items():
            if name not in self._told:
                self._told.add(name)
                where = at(_dollar(node, position))
                self._warn(f"{where}: variable '{name}' is not set; it becomes empty")
        return replace(node, text=found.text, is_plain=False, dollars=())


def _dollar(node: nodes.Scalar, position: int) -> Mark:
    if not node.dollars:
        return node.mark
    return node.dollars[node.text.count("$", 0, position)]
