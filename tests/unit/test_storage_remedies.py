"""Checks that a test carries out each command that a message about storage suggests.

Such a test provokes the message, runs the command as printed, and then checks the data; see
tests/backups/remedies.py. A command with other flags is another remedy.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]

REMEDIES = {
    "backups/test_mixed_dumps.py::test_several_dumps": ("cluster resume",),
    "backups/test_nodes.py::test_full_store": ("backup rm",),
    "backups/test_policy.py::test_key_is_printed_audited_and_not_leaked": ("backup key",),
    "backups/test_recovery.py::test_recovery_survives_the_client_and_the_leader": (
        "cluster restore",
    ),
    "backups/test_remedies_containers.py::test_data_is_carried_to_another_engine": (
        "service scale",
        "volume export --raw",
    ),
    "backups/test_remedies_containers.py::test_local_content_is_chosen_or_copied": ("cp",),
    "backups/test_remedies_missing.py::test_a_removed_stack_is_deployed_again_or_discarded": (
        "volume rm",
    ),
    "backups/test_remedies_missing.py::test_an_old_copy_is_used_or_deleted": (
        "volume rm --retained",
    ),
    "backups/test_remedies_nodes.py::test_a_cluster_is_restored_on_fewer_nodes": (
        "cluster restore --nodes",
    ),
    "backups/test_remedies_nodes.py::test_nodes_with_data_are_removed": (
        "node update --availability --move-volumes",
        "volume export --node",
    ),
    "backups/test_remedies_nodes.py::test_volumes_of_a_restored_cluster": ("volume import",),
    "backups/test_remedies_restores.py::test_a_canceled_restore_can_be_brought_back": (
        "backup restore",
        "operation cancel",
    ),
    "backups/test_remedies_restores.py::test_backups_are_set_up_and_get_more_space": (
        "backup destination set",
        "backup destination set --stack",
        "backup policy --schedule",
        "backup run",
    ),
    "backups/test_remedies_restores.py::test_members_keep_or_discard_a_shared_volume": (
        "service rm",
        "volume create --driver",
        "volume export",
    ),
    "backups/test_remedies_restores.py::test_the_checklist_leads_to_backups_that_restore": (
        "backup key --confirm",
        "backup policy --destination",
        "backup verify",
    ),
    "backups/test_survivors.py::test_surviving_copies_win_over_their_backups": (
        "stack deploy --detach",
        "leave --force",
    ),
    "compose/test_edited_files.py::test_table_in_git": ("backup restore --retained",),
    "compose/test_existing_volumes.py::test_volumes_on_the_wrong_nodes_are_brought_together": (
        "volume create",
        "volume move",
    ),
    "e2e/machines/test_storage.py::test_shared_volumes_on_built_in_storage": (
        "cluster update --storage",
    ),
    "unit/cli/test_copy_conditions.py::test_each_choice_leads_to_its_data": ("volume recover",),
    "unit/manager/workloads/authorization/test_ownership.py"
    "::test_later_stack_with_a_nested_name_does_not_use_a_volume_silently": ("stack deploy",),
    "unit/cli/test_copy_conditions.py::test_existing_files_must_join_the_other_volumes": (
        "volume export --raw --node",
    ),
}
"""The commands that each test carries out, without their arguments."""

_STORAGE = re.compile(r"volume|backup|storage|\bcop(y|ies)\b|recover|restor|skep cp")
_COMMAND = re.compile(r"\bskep ([a-z][^'\n;)]*)")
_NAME = re.compile(r"ca|cp|deploy|down|init|join|leave|(?:backup destination|\S+) [\w-]+")
_READ_ONLY = re.compile(r".* (?:ls|status|usage|history|wait|why)")
# These commands set up machines and credentials.
_SETUP = re.compile(
    r"(?:ca|user|local down|init|join).*|leave|node (?:update|resolve-duplicate --keep)"
)


def _list_texts(node: ast.AST) -> Iterator[str]:
    """Yield the strings below a node, except docstrings. Interpolated values become "{}"."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(str(p.value) if isinstance(p, ast.Constant) else "{}" for p in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _list_texts(child)


def _find_remedies(source: str) -> Iterator[str]:
    """Yield the name and flags of each remedy in the texts about storage."""
    for text in filter(_STORAGE.search, _list_texts(ast.parse(source))):
        for command in _COMMAND.findall(text):
            name = _NAME.findall(command)[0]
            remedy = " ".join((name, *re.findall(r"--[a-z-]+", command)))
            if not (_READ_ONLY.fullmatch(name) or _SETUP.fullmatch(remedy)):
                yield remedy


def test_each_suggested_command_is_registered() -> None:
    paths = (path for name in ("skep", "manager", "worker") for path in (ROOT / name).rglob("*.py"))
    # The help of a command is not a message.
    sources = {path: path.read_text() for path in paths if "parser" not in path.parts}
    suggested = {
        command: str(path.relative_to(ROOT))
        for path, source in sources.items()
        if "skep " in source
        for command in _find_remedies(source)
    }
    registered = {command for commands in REMEDIES.values() for command in commands}
    assert {command: suggested[command] for command in suggested.keys() - registered} == {}
    assert registered - suggested.keys() == set()


@pytest.mark.parametrize("test", REMEDIES)
def test_each_registered_test_exists(test: str) -> None:
    path, name = test.split("::")
    assert f"\ndef {name}(" in (ROOT / "tests" / path).read_text()


@pytest.mark.parametrize(
    ("source", "commands"),
    [
        ("x = f\"run 'skep volume move {a} {b} --overwrite'\"", ["volume move --overwrite"]),
        ("x = \"the volume is in use; see 'skep service ls', or: skep cp a b\"", ["cp"]),
        ("x = 'to add a node: skep join-token worker'", []),
        ("'A docstring about skep volume rm.'", []),
    ],
)
def test_check_recognizes_commands(source: str, commands: list[str]) -> None:
    assert list(_find_remedies(source)) == commands


def _find_messages(pattern: str) -> set[str]:
    """Return the source files with a string that matches `pattern`."""
    packages = ("skep", "manager", "worker", "netproxy")
    sources = {path: path.read_text() for name in packages for path in (ROOT / name).rglob("*.py")}
    return {
        str(path.relative_to(ROOT))
        for path, source in sources.items()
        if any(re.search(pattern, text) for text in _list_texts(ast.parse(source)))
    }


def test_one_function_suggests_removing_a_node() -> None:
    """`skep node rm` alone fails for a manager."""
    assert _find_messages("skep node rm") == {"skep/explain/node_removal.py"}


def test_advice_to_restart_a_daemon_names_its_unit() -> None:
    vague = (
        r"(?i)\brestart (netproxy|(the|its|this) (agent|manager))\b(?! \(systemctl)|and restart$"
    )
    # That message is for machines without systemd.
    assert _find_messages(vague) == {"skep/cli/commands/nodesetup.py"}
