"""Audit log files: rotated JSON lines in the data directory.

Invariants:
  1. A failed write, for example on a full disk, does not stop the replica. It shows in `status`.
  2. Admin requests also go to a separate file, so that other clients cannot rotate them away.
"""

import json
import logging
import os
import sys
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler
from typing import Any, Final

from raftcoord.runtime.disk import make_file
from raftcoord.runtime.redaction import describe_error
from raftcoord.server.auth.audit import ADMIN_EVENT, audit_logger
from raftcoord.server.logs import timestamp

FILE_NAME: Final = "audit.jsonl"
FILE_BYTES_MAX: Final = 32 * 1024 * 1024
ADMIN_FILE_NAME: Final = "audit-administrators.jsonl"
ADMIN_FILE_BYTES_MAX: Final = 8 * 1024 * 1024
OLD_FILES_MAX: Final = 4


class _Handler(RotatingFileHandler):
    error = ""  # why the latest write failed

    def emit(self, record: logging.LogRecord) -> None:
        self.error = ""
        super().emit(record)

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802
        error = sys.exception()
        assert error is not None
        self.error = str(error) if isinstance(error, OSError) else describe_error(error)

    def _open(self) -> TextIOWrapper:
        make_file(self.baseFilename)  # when running as root, give it to the owner of the directory
        return super()._open()


class _Formatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        entry: Any = record.args
        return json.dumps({"time": timestamp(record), **entry}, ensure_ascii=True)


def _is_admin_event(record: logging.LogRecord) -> bool:
    entry: Any = record.args
    return bool(entry["event"] == ADMIN_EVENT)


def audit_log_error() -> str:
    """Return why the latest write to an audit log file failed, or "" if it succeeded."""
    return next(
        (each.error for each in audit_logger.handlers if isinstance(each, _Handler) and each.error), ""
    )


def configure_audit_log(data_dir: str) -> None:
    """Send this process's audit entries to files in the data directory instead of the main log."""
    handlers = []
    for name, bytes_max in ((FILE_NAME, FILE_BYTES_MAX), (ADMIN_FILE_NAME, ADMIN_FILE_BYTES_MAX)):
        handler = _Handler(
            os.path.join(data_dir, name),
            maxBytes=bytes_max,
            backupCount=OLD_FILES_MAX,
            encoding="utf-8",
            delay=True,  # the directory may not exist yet
        )
        handler.setFormatter(_Formatter())
        handlers.append(handler)
    handlers[1].addFilter(_is_admin_event)
    audit_logger.handlers = [*handlers]
    audit_logger.propagate = False
    audit_logger.setLevel(logging.INFO)
