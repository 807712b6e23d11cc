"""The texts that the suite searches for are still in the package, and in the previous release."""

import ast
from pathlib import Path

import pytest

from jepsen_tests import log_messages
from jepsen_tests.hosts.replica import ROOT
from jepsen_tests.releases import PREVIOUS, is_in_git_history, unpack

pytestmark = pytest.mark.slow


def missing_from(code: Path, texts: list[str]) -> list[str]:
    """Return the texts that are in no string literal of the replica, not counting docstrings."""
    literals = []
    for path in (code / "raftcoord").rglob("*.py"):
        if path.relative_to(code).parts[1] not in ("testing", "cli", "objects", "client"):
            nodes = list(ast.walk(ast.parse(path.read_bytes())))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            literals += [
                str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings
            ]
    return [text for text in texts if not any(text in literal for literal in literals)]


def test_log_messages_matched_by_jepsen_exist_in_package() -> None:
    texts = [text for name, text in vars(log_messages).items() if name.isupper()]
    assert missing_from(ROOT, [*texts, "a reworded message"]) == ["a reworded message"]


@pytest.mark.skipif(not is_in_git_history(PREVIOUS), reason="needs the Git history")
def test_previous_release_logs_removal_message_that_jepsen_matches(tmp_path: Path) -> None:
    assert not missing_from(unpack(PREVIOUS, tmp_path), [log_messages.REMOVED])
