"""The files of the audit log: JSON lines in the data folder, of which the oldest are dropped.

Invariants:
  1. If they cannot be written, for instance because the disk is full, the replica goes on.
  2. What administrators do is in a file of its own, too: nobody else can push it out of that.
"""

from __future__ import annotations

import json
import logging
import os
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler
from typing import Any, Final

from raftcoord.runtime.disk import make_file
from raftcoord.server.auth.audit import ADMIN_EVENT, audit_logger
from raftcoord.server.logs import timestamp

FILE_NAME: Final = "audit.jsonl"
FILE_BYTES_MAX: Final = 32 * 1024 * 1024
ADMIN_FILE_NAME: Final = "audit-administrators.jsonl"
ADMIN_FILE_BYTES_MAX: Final = 8 * 1024 * 1024
OLD_FILES_MAX: Final = 4


class _Handler(RotatingFileHandler):
    def _open(self) -> TextIOWrapper:
        make_file(self.baseFilename)  # as root, for the owner of the folder
        return super()._open()


class _Formatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        entry: Any = record.args
        return json.dumps({"time": timestamp(record), **entry}, ensure_ascii=True)


def _is_admin_event(record: logging.LogRecord) -> bool:
    entry: Any = record.args
    return bool(entry["event"] == ADMIN_EVENT)


def configure_audit_log(data_dir: str) -> None:
    """Write the entries of this process to files in the data folder, and no more to its log."""
    handlers = []
    for name, bytes_max in ((FILE_NAME, FILE_BYTES_MAX), (ADMIN_FILE_NAME, ADMIN_FILE_BYTES_MAX)):
        handler = _Handler(
            os.path.join(data_dir, name),
            maxBytes=bytes_max,
            backupCount=OLD_FILES_MAX,
            encoding="utf-8",
            delay=True,  # the folder may not exist yet
        )
        handler.setFormatter(_Formatter())
        handlers.append(handler)
    handlers[1].addFilter(_is_admin_event)
    audit_logger.handlers = [*handlers]
    audit_logger.propagate = False
    audit_logger.setLevel(logging.INFO)
