"""Resolves `include` and `extends`, following the behavior of Compose 5.5.

The including file overrides included files, and earlier includes override later ones. An included
file resolves relative paths against its own directory, and uses its own variables for anything that
the including file does not set. A service overrides the service that it extends.
"""

from __future__ import annotations

import functools
import posixpath
from collections.abc import Mapping

from skep.domain.ciphertext import find_encrypted_text, has_ciphertext
from skep.stackfile import keys, nodes
from skep.stackfile.env_files import EnvFile, find_origin, read_variables
from skep.stackfile.errors import Mark, StackFileError, error_at
from skep.stackfile.merge import merge_all, merge_trees, strip_merge_tags, with_entries
from skep.stackfile.paths import resolve_path
from skep.stackfile.reader import Cursor, Fields
from skep.stackfile.source import Source
from skep.stackfile.variables import Variables
from skep.stackfile.warnings import Warn

# Without a limit, files that include each other repeatedly could load any number of files.
LOADED_LIMIT = 500
WHOLE_FILE = ""
"""The path of the top level, in `Source.incomplete`."""
_NOT_INCLUDED = ("name", "version")
NONE = nodes.Mapping(Mark(1, 1, ""), (), 1)

Chain = tuple[str, ...]
"""The files or services visited so far, for cycle detection."""


class IncludeResolver:
    """Merges trees with the files that they include and the services that they extend.

    `display_dir` is the stack's directory as it appears in messages.
    """

    def __init__(self, source: Source, display_dir: str) -> None:
        self._source = source
        self._display_dir = display_dir
        self._loaded = 0

    def resolve(self, tree: nodes.Node, variables: Variables, chain: Chain = ()) -> nodes.Node:
        """Return a file's tree with variables interpolated, and `include` and `extends`
        resolved.
        """
        tree = variables.interpolate_tree(tree)
        if not isinstance(tree, nodes.Mapping):
            return tree
        sections = {key.text: value for key, value in tree.entries}
        if "include" in sections:
            cursor = Cursor(sections["include"], "include", self._source)
            tree = _without(tree, "include")
            for include in [] if cursor.is_null else cursor.items():
                load = functools.partial(self._load_include, variables=variables, chain=chain)
                if (base := include.attempt(load, None)) is None:
                    self._source.incomplete.add(WHOLE_FILE)
                else:
                    tree = merge_trees(base, tree, self._source.problems)
        return self._resolve_extends(tree, variables)

    # ------------------------------------------------------------------------------ include

    def _load_include(self, cursor: Cursor, variables: Variables, chain: Chain) -> nodes.Node:
        fields = Fields({"path": cursor}) if cursor.is_scalar else cursor.fields(keys.INCLUDE)
        paths = _items(fields.get("path"))
        if not paths:
            raise cursor.error("an include entry requires 'path'")
        directory = posixpath.dirname(resolve_path(paths[0], paths[0].text()))
        directory = fields.read(
            "project_directory", lambda child: resolve_path(child, child.text()), directory
        )
        scope = variables.with_defaults(
            self._variables(cursor, directory, _items(fields.get("env_file")))
        )
        trees: list[nodes.Node] = []
        for child in paths:
            path = resolve_path(child, child.text())
            if path in chain:
                raise child.error(f"circular include: {path} includes itself; remove one 'include'")
            for document in self._load_file(child, path, directory):
                trees.append(self.resolve(document, scope, (*chain, path)))
        return _without(merge_all(trees, self._source.problems), *_NOT_INCLUDED)

    def _variables(
        self, cursor: Cursor, directory: str, env_files: list[Cursor]
    ) -> Mapping[str, str]:
        """Read the variables from `env_files`, or from `.env` in the included file's directory."""
        variables: dict[str, str] = {}
        for env_file in env_files:
            path = resolve_path(env_file, env_file.text())
            variables |= self._read_variables(cursor, env_file.read_file(path), path)
        if not env_files:
            path = posixpath.join(directory, ".env")
            try:
                data = cursor.read_file(path)
            except StackFileError:
                # The .env file is optional.
                return variables
            variables = self._read_variables(cursor, data, path)
        return variables

    def _read_variables(self, cursor: Cursor, data: bytes, path: str) -> dict[str, str]:
        if find_encrypted_text(data) is None:
            data = data.decode("utf-8-sig", "replace").encode()
        source, origin = self._source, find_origin(cursor, path)
        file = EnvFile(self._display_path(path), data, origin, is_lenient=True)
        return read_variables(file, source.environ, source.warn, source.decryptor)

    # ------------------------------------------------------------------------------ extends

    def _resolve_extends(self, tree: nodes.Node, variables: Variables) -> nodes.Node:
        """Return the tree with each service merged over the service that it extends."""
        services = _services(tree)
        if services is None or not any(_is_extended(service) for _, service in services.entries):
            return tree
        assert isinstance(tree, nodes.Mapping)
        entries = []
        for key, value in services.entries:
            resolve = functools.partial(
                self._resolve_service, services=services, variables=variables
            )
            cursor = self._service_cursor(key, value)
            if (service := cursor.attempt(resolve, None)) is None:
                self._source.incomplete.add(cursor.path)
            entries.append((key, service or _without(value, "extends")))
        resolved = with_entries(services, tuple(entries))
        return with_entries(
            tree,
            tuple(
                (key, resolved if section is services else section) for key, section in tree.entries
            ),
        )

    def _service_cursor(self, name: nodes.Scalar, service: nodes.Node) -> Cursor:
        return Cursor(service, f"services.{name.text}", self._source)

    def _resolve_service(
        self, cursor: Cursor, services: nodes.Mapping, variables: Variables, chain: Chain = ()
    ) -> nodes.Node:
        """Return a service merged over the service that it extends, if any."""
        if not _is_extended(cursor.node):
            return cursor.node
        extends = next(value for key, value in cursor.entries() if key.text == "extends")
        overrides = _without(cursor.node, "extends")
        if extends.is_null:
            return overrides
        name = extends
        if not extends.is_scalar:
            fields = extends.fields(keys.EXTENDS)
            if "service" not in fields:
                raise extends.error(
                    "'extends' requires 'service', the name of the service to extend"
                )
            name = fields["service"]
            if "file" in fields:
                file = fields["file"]
                path = resolve_path(file, file.text())
                documents = self._load_file(file, path, posixpath.dirname(path))
                trees = list(map(variables.interpolate_tree, documents))
                # A single document keeps its merge tags, which apply to its own `extends`.
                tree = merge_all(trees, self._source.problems) if trees[1:] else trees[0]
                services = _services(tree) or NONE
        location = extends.location()
        if location in chain:
            raise extends.error(
                f"circular 'extends': service '{name.text()[:60]}' extends itself; remove one "
                "'extends'"
            )
        for key, value in services.entries:
            if key.text == name.text():
                base = self._resolve_service(
                    self._service_cursor(key, value), services, variables, (*chain, location)
                )
                return merge_trees(
                    strip_merge_tags(base), overrides, self._source.problems, ("services", key.text)
                )
        hint = keys.did_you_mean(name.text(), [key.text for key, _ in services.entries])
        raise name.error(f"cannot extend service '{name.text()[:60]}': not found{hint}")

    # -------------------------------------------------------------------------------- files

    def _load_file(self, cursor: Cursor, path: str, directory: str) -> list[nodes.Node]:
        """Load the documents of a file that the stack file references at `cursor`."""
        self._loaded += 1
        if self._loaded > LOADED_LIMIT:
            raise cursor.error(f"too many included files: the limit is {LOADED_LIMIT}")
        display_path = self._display_path(path)
        text = nodes.decode(cursor.read_file(path), file=display_path)
        self._source.directories_by_file[display_path] = directory
        return parse_documents(text, display_path, self._source.warn)

    def _display_path(self, path: str) -> str:
        """Return a path for messages, relative to the working directory like the stack file's."""
        relative = posixpath.relpath(path, self._source.directory or "/")
        return posixpath.normpath(posixpath.join(self._display_dir, relative))


def parse_documents(text: str, file: str, warn: Warn) -> list[nodes.Node]:
    """Parse a stack file like `nodes.compose`, but reject it if sops has encrypted it."""
    documents = nodes.compose(text, file, warn)
    if has_ciphertext(text) and any(_has_key(tree, "sops") for tree in documents):
        raise error_at(
            Mark(1, 1, file),
            "a stack file cannot be encrypted with sops; decrypt it, and move its passwords to an "
            "encrypted '.env' or 'env_file'",
        )
    return documents


def _items(cursor: Cursor | None) -> list[Cursor]:
    """Return the items of a list, or a single value as a one-item list."""
    if cursor is None:
        return []
    return cursor.items() if cursor.is_list else [cursor]


def _is_extended(service: nodes.Node) -> bool:
    return _has_key(service, "extends")


def _has_key(node: nodes.Node, name: str) -> bool:
    return isinstance(node, nodes.Mapping) and any(key.text == name for key, _ in node.entries)


def _services(tree: nodes.Node) -> nodes.Mapping | None:
    for key, value in tree.entries if isinstance(tree, nodes.Mapping) else ():
        if key.text == "services" and isinstance(value, nodes.Mapping):
            return value
    return None


def _without(tree: nodes.Node, *names: str) -> nodes.Node:
    """Return a tree without the given top-level keys."""
    if not isinstance(tree, nodes.Mapping):
        return tree
    return with_entries(tree, tuple(entry for entry in tree.entries if entry[0].text not in names))
