"""Sanitizing untrusted text for errors, logs and terminals."""

import ast
import logging
from pathlib import Path

import pytest

from raftcoord.admin.observer import ObserveError, RequestRefused
from raftcoord.cli.exits import CommandError, report_error
from raftcoord.cli.output import echo
from raftcoord.cli.tables import make_table, table_console
from raftcoord.client.process.logs import get_logger
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.addresses import parse_address
from raftcoord.protocol.errors import EXCEPTION_BY_CODE, Code, exception_for
from raftcoord.protocol.sanitize import escape_controls, redact_tokens
from raftcoord.protocol.tokens import Token, check_token_name

ROOT = Path(__file__).resolve().parents[3]
HOSTILE = ["\x1b]0;obeyed\x07", "\x9b31m", "\u202ered", "\x7f\b", "\ud800", "a\rb"]
TOKEN = Token("worker", bytes(range(32))).text
SECRET = TOKEN.rpartition("_")[2]
# Ways in which users embed or mistype a token.
TYPED = [
    *(
        f"{TOKEN}_",
        f"_{TOKEN}_",
        f"{TOKEN}{TOKEN}",
        f"{TOKEN}_old",
        f"'{TOKEN}'x",
        f"{TOKEN} {TOKEN}",
        TOKEN[:-1],
    ),
    *(
        TOKEN.upper(),
        f"{TOKEN[:-20]} {TOKEN[-20:]}",
        f"{TOKEN[:20]}\n{TOKEN[20:]}",
        f"http://x:{TOKEN}@host:7400",
    ),
    *(f"raftcoord:{SECRET}", f"{TOKEN},{TOKEN}", f"({TOKEN})", f"<{TOKEN}>"),
]


@pytest.mark.parametrize("text", HOSTILE)
def test_errors_and_cli_output_escape_terminal_control_characters(
    text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    shown = escape_controls(text)
    assert shown.isprintable()
    for code in EXCEPTION_BY_CODE:
        assert str(exception_for(code, f"it says {text}")) == f"it says {shown}"
    assert str(RequestRefused(Code.REFUSED, text)) == f"responded with REFUSED: {shown}"
    assert str(ObserveError(f"host: {text}")) == f"host: {shown}"
    report_error(CommandError(f"no {text}!"))
    report_error(OSError(f"no {text}!"))
    echo(f"{text}\nnext")
    console = table_console()
    console.print(text)
    console.print(make_table(["name"], [[text]]))
    found = capsys.readouterr()
    lines = (found.out + found.err).splitlines()
    assert len(lines) == 2 + 2 + 1 + 2
    assert all(line.isprintable() for line in lines)


def test_log_arguments_have_control_characters_escaped(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "raftcoord.client.x"):
        logger = get_logger("raftcoord.client.x")
        logger.info("left address=%s count=%d error=%s", HOSTILE[0], 3, ValueError(HOSTILE[1]))
        logger.info("text=%r", "a\nb")
    record, quoted = caplog.records
    assert quoted.getMessage() == r"text='a\nb'"
    assert (
        record.getMessage()
        == f"left address={escape_controls(HOSTILE[0])} count=3 error={escape_controls(HOSTILE[1])}"
    )
    assert record.msg == "left address=%s count=%d error=%s"


def test_cli_prints_only_through_sanitizing_output_module() -> None:
    """Any other code that prints would have to sanitize its own output."""
    allowed = {"__init__.py", "output.py", "completion.py"}  # the last prints a fixed script
    paths = list((ROOT / "raftcoord/cli").rglob("*.py"))
    assert allowed < {path.name for path in paths}
    for path in paths:
        calls = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Call)]
        prints = [call.lineno for call in calls if getattr(call.func, "id", "") == "print"]
        assert path.name in allowed or not prints, f"{path.name}:{prints}: use `say` or `announce`"


@pytest.mark.parametrize("typed", TYPED)
def test_error_messages_redact_mistyped_tokens(typed: str, capsys: pytest.CaptureFixture[str]) -> None:
    texts = []
    for refuse in (TokenSource, Token.parse, parse_address, check_token_name):
        with pytest.raises(ValueError, match=r".") as caught:
            refuse(typed)
        texts.append(str(caught.value))
    variables = "RAFTCOORD_TOKEN", "RAFTCOORD_TOKEN_FILE"
    texts += [TokenSource(environment={name: typed}).problem() for name in variables]
    report_error(CommandError(f"there is no {typed!r}"))
    texts.append(capsys.readouterr().err)
    for text in texts:
        assert text
        for begin in range(0, len(SECRET) - 16, 4):
            assert SECRET[begin : begin + 16] not in text.lower()


@pytest.mark.parametrize(
    "text",
    ["it must start with 'raftcoord_'", "/etc/raftcoord_worker/token.txt", "raftcoord_nightly_job is set"],
)
def test_token_redaction_leaves_similar_text_unchanged(text: str) -> None:
    assert redact_tokens(text) == text
