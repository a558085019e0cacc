"""The life of a release; docs/concepts/releases.md states the rules.

A request opens a release (`opening`). The leader applies its changes in dependency order and
commits it (`progress`), and then watches it (`watch`). If a service fails, the release either
pauses, or is replaced by a release to its specs from before (`rollback`). Users can request the
same (`undo`). Only `records` writes the rows, and their summary in the stack's row. It also
reports one release to the client that waits for it.
"""
