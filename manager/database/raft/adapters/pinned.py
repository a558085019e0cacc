"""The pinned PySyncObj release, and the private names in it that Skep depends on.

A node does not start if the installed sources differ. Each node loads a private copy of the
engine's main module and replaces that copy's globals. Several nodes can therefore run in one
process, each with its own clock, and the shared module is never patched.
"""

from __future__ import annotations

import hashlib
import importlib.util
import types
from pathlib import Path

import pysyncobj
from pysyncobj.version import VERSION

from skep.errors import Fatal

PINNED_VERSION = "0.3.17"
PINNED_SOURCES = {
    "syncobj.py": "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4",
    "config.py": "fbbc7ff9f18e4d15a7fd563376e42f5bd192956879d4b810b056d5248b955698",
    "node.py": "e4a3f027cd8291f558334bb9c977e952f6b6989e7e1fa1588d3005ef0b990e2c",
    "transport.py": "0c9d89f9c4781ec9772df8011d7975a1a4a1a5f541357e12eae85a813e92b50b",
}
MODULE_GLOBALS = (
    "SyncObj",
    "monotonicTime",
    "random",
    "createJournal",
    "createPoller",
    "Serializer",
    "pickle",
)
PRIVATE_METHODS = (
    "_SyncObj__doApplyCommand",  # overridden: applies commands without unpickling
    "_SyncObj__sendAppendEntries",  # called: replicates without waiting for a heartbeat
    "_SyncObj__generateRaftTimeout",  # called: draws a new election timeout
    "_isLeader",
    "_getLeader",
)
PRIVATE_ATTRIBUTES = (
    "_SyncObj__raftCommitIndex",  # overridden: excludes the leader's unsynced entries
    "_SyncObj__raftCurrentTerm",  # read
    "_SyncObj__raftState",  # read
    "_SyncObj__raftLastApplied",  # written after a snapshot
    "_SyncObj__raftElectionDeadline",  # read and written: PreVote and the timer
    "_SyncObj__newAppendEntriesTime",  # read: the timer
    "_SyncObj__otherNodes",  # overridden by a property: the other voters
    "_SyncObj__readonlyNodes",  # overridden by a property: the learners
    # Replaced by dictionaries with default values for new members:
    "_SyncObj__raftNextIndex",  # read and written: undoes a rewind
    "_SyncObj__raftMatchIndex",  # read: which members have caught up
    "_SyncObj__lastResponseTime",  # read: which members are reachable
    "_SyncObj__transferInProgress",  # read
)


class EngineMismatch(Fatal):
    """The installed PySyncObj is not the pinned release."""


def self_check() -> None:
    """Raise EngineMismatch unless the installed PySyncObj is exactly the pinned release."""
    if VERSION != PINNED_VERSION:
        raise EngineMismatch(
            f"unsupported PySyncObj version {VERSION}; only {PINNED_VERSION} is known to be safe"
        )
    directory = Path(pysyncobj.__file__).parent
    for name, expected in PINNED_SOURCES.items():
        if hashlib.sha256((directory / name).read_bytes()).hexdigest() != expected:
            raise EngineMismatch(f"PySyncObj's {name} does not match release {PINNED_VERSION}")
    module = load_private_copy()
    missing = [name for name in MODULE_GLOBALS if not hasattr(module, name)]
    missing += [name for name in PRIVATE_METHODS if not hasattr(module.SyncObj, name)]
    if missing:
        raise EngineMismatch(f"PySyncObj is missing {', '.join(missing)}")


def load_private_copy() -> types.ModuleType:
    """Load a copy of the engine's main module whose globals can be replaced."""
    spec = importlib.util.find_spec("pysyncobj.syncobj")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
