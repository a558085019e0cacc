"""`skep history`."""

from __future__ import annotations

from tests.support.inprocess.shell import STACK, Shell


def test_history_shows_messages_and_outcomes(shell: Shell) -> None:
    for word in ("tick", "tock"):
        file = shell.file("x-release-watch: 30m\n" + STACK.replace("tick", word))
        assert shell.skep(f"stack deploy -m {word} -c {file} shop") == 0, shell.err
    assert shell.skep("rollback -m broken -p shop") == 0, shell.err
    assert [(row["outcome"], row["message"]) for row in shell.rows("history -p shop")] == [
        ("current", "broken"),
        ("rolled back", "tock"),
        ("superseded", "tick"),
    ]
    assert shell.skep("rollback -d -p shop") != 0
    assert "no earlier release to roll back to" in shell.err
    assert shell.skep("history -p shop --revision latest") == 0
    assert "x-release-watch: 30m" in shell.out
