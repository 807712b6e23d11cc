"""Loads the handler, the queue and the rate limit that the command line names."""

import importlib.util
import inspect
import os
import pkgutil
import sys
from typing import Any

import raftcoord
from raftcoord import aio
from raftcoord.cli.exits import CommandError, Exit
from raftcoord.cli.worker.messages import Settings
from raftcoord.client.current.target import Target


class Application:
    """The imported application. Raises CommandError for a mistake in the command line."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        sys.path.insert(0, os.getcwd())
        if os.environ.get("DJANGO_SETTINGS_MODULE") and importlib.util.find_spec("django"):
            importlib.import_module("django").setup()  # a model cannot be imported earlier
        self.handler = _resolve(settings.handler)
        functions = self.handler, type(self.handler).__call__
        if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in functions):
            raise _mistake(f"{settings.handler} is a generator, so calling it would not do the job")
        self.is_async = any(map(inspect.iscoroutinefunction, functions))
        self._queue = _resolve(settings.queue_from) if settings.queue_from else None
        self._rate = _resolve(settings.rate_from) if settings.rate_from else None

    def open(self) -> tuple[Any, Any]:
        """Return the queue, and the rate limit or None. For an async handler, call this on the event loop."""
        settings, api = self._settings, aio if self.is_async else raftcoord
        queue, rate = (each() if inspect.isroutine(each) else each for each in (self._queue, self._rate))
        if names := settings.queues:
            queue = api.Queue(names[0]) if len(names) == 1 else api.QueueGroup(names)
        for path, found, kinds in (
            (settings.queue_from, queue, (api.Queue, api.QueueGroup)),
            (settings.rate_from, rate, (api.RateLimit,)),
        ):
            if path and not isinstance(found, kinds):
                expected = " or ".join(f"{api.__name__}.{kind.__name__}" for kind in kinds)
                handler = "an async handler" if self.is_async else "a blocking handler"
                raise _mistake(f"{path} must be a {expected} for {handler}, not {_describe(found)}")
        own = Target(queue.client.address, queue.client.namespace)
        given = Target(settings.address or "", settings.namespace or own.namespace)
        if given.is_other_cluster(own) or given.namespace != own.namespace:
            raise _mistake(f"the application's client uses {own}, but the options name {given}")
        return queue, rate


def _mistake(message: str) -> CommandError:
    return CommandError(message, Exit.USAGE)


def _describe(value: object) -> str:
    kind = type(value)
    for api in raftcoord, aio:  # both have classes of the same name
        if getattr(api, kind.__name__, None) is kind:
            return f"{api.__name__}.{kind.__name__}"
    return kind.__qualname__


def _resolve(path: str) -> Any:
    """Import MODULE:NAME. An error in the module itself propagates."""
    module, _, name = path.partition(":")
    try:
        importlib.import_module(module)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise
        raise _mistake(
            f"cannot load {path}: no module {module!r} in {os.getcwd()} or on the Python path"
        ) from None
    try:
        return pkgutil.resolve_name(path)
    except AttributeError:
        raise _mistake(f"cannot load {path}: the module has no attribute {name!r}") from None
