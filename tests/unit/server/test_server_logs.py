"""Log output has one line per record in both formats, and no terminal control characters."""

import errno
import io
import json
import logging
from collections.abc import Iterator

import pytest

from raftcoord.runtime.redaction import describe_error, is_out_of_memory
from raftcoord.server.logs import configure_logging
from raftcoord.storage.errors import FatalError

VALUE = "secret of a user"


@pytest.fixture(autouse=True)
def _root_logger() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level, raising = list(root.handlers), root.level, logging.raiseExceptions
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.raiseExceptions = raising


def logged(style: str, level: str, act: object) -> str:
    stream = io.StringIO()
    configure_logging(level, style, stream)
    assert callable(act)
    act(logging.getLogger("raftcoord.test"))
    return stream.getvalue()


def test_text_log_has_one_line_per_record() -> None:
    text = logged("text", "info", lambda log: log.info("client_rejected peer=%s text=%r", "h:1", "a\nb"))
    assert text.count("\n") == 1
    assert text.endswith("Z INFO raftcoord.test client_rejected peer=h:1 text='a\\nb'\n")


def test_text_log_escapes_control_characters() -> None:
    text = logged("text", "info", lambda log: log.info("event name=%s", "\x1b[2J\x07\nnext"))
    assert "\x1b" not in text
    assert "\x07" not in text
    assert "name=\\u001b[2J\\u0007\\nnext" in text


def test_json_log_has_event_and_key_value_fields() -> None:
    act = lambda log: log.warning("client_rejected peer=%s count=%d text=%r", "h:1", 3, "no hello")  # noqa: E731
    entry = json.loads(logged("json", "info", act))
    assert (entry["level"], entry["logger"]) == ("warning", "raftcoord.test")
    assert entry["event"] == "client_rejected"
    assert entry["fields"] == {"peer": "h:1", "count": "3", "text": "no hello"}


@pytest.mark.parametrize("style", ["text", "json"])
def test_logged_traceback_stays_in_one_record_without_user_data(style: str) -> None:
    def act(log: logging.Logger) -> None:
        try:
            raise ValueError(VALUE)
        except ValueError:
            log.exception("apply_failed index=7")

    text = logged(style, "info", act)
    assert "unexpected ValueError in test_server_logs.py, line " in text
    assert VALUE not in text
    if style == "json":
        assert "ValueError" in json.loads(text)["traceback"]
    else:
        assert all(line.startswith("    ") for line in text.splitlines()[1:])


def test_log_level_filters_lower_levels() -> None:
    assert logged("text", "error", lambda log: log.warning("quiet")) == ""
    assert "loud" in logged("text", "error", lambda log: log.error("loud"))


def test_logging_to_closed_stream_does_not_raise() -> None:
    stream = io.StringIO()
    configure_logging("info", "text", stream)
    stream.close()
    logging.getLogger("raftcoord.test").info("nobody listens")


def test_is_out_of_memory_inspects_exception_causes() -> None:
    def failed(cause: BaseException) -> BaseException:
        try:
            try:
                raise cause
            except type(cause) as error:
                raise FatalError("the snapshot failed") from error
        except FatalError as error:
            return error

    assert is_out_of_memory(failed(MemoryError()))
    assert is_out_of_memory(failed(OSError(errno.ENOMEM, "no memory")))
    assert not is_out_of_memory(failed(OSError(errno.ENOSPC, "no room")))
    assert not is_out_of_memory(None)
    assert describe_error(failed(KeyError(VALUE))) == "the snapshot failed"
    assert describe_error(KeyError(VALUE)) == "unexpected KeyError"
