"""The private names of Dask that this package uses. A name that Dask has changed logs `library_changed`."""

from typing import Final

from raftcoord.brokers.internals import check_names

# By effect. Each entry is "MODULE SCOPE NAME…", as `check_names` takes it.
USED: Final = {
    "namespaces and the redirection may fail, or miss some of Dask's objects": (
        "distributed.client Client _instances _scheduler_identity _start_arg _update_scheduler_info _close",
        "distributed.client Client _register_plugin _register_scheduler_plugin _register_worker_plugin",
        "distributed.client Client _unregister_worker_plugin _run_on_scheduler",
        "distributed.client Client._start _handle_report",
        "distributed.core Server._get_handler _get_handler_cache",
        "distributed.worker Worker _instances",
        "distributed.scheduler Scheduler _instances",
        "distributed.variable Variable _client",
        "distributed.queues Queue _client",
        "distributed.event Event _client",
        "distributed.event EventExtension _events",
        "distributed.semaphore Semaphore _scheduler",
    ),
    "a client may not notice a lost or restarted scheduler": (
        "distributed.client Client._reconnect _ensure_connected scheduler_comm",
    ),
    "Futures in variables and queues may fail or leak": (
        "distributed.client Client _send_to_scheduler _send_to_scheduler_safe",
        "distributed.client Future _client _cleared _state",
    ),
    "raftcoord.strict may refuse PipInstall and CondaInstall": (
        "distributed.diagnostics.plugin InstallPlugin _InstallWorkerPlugin _InstallNannyPlugin",
    ),
}


def check() -> None:
    """Warn of each name that the installed Dask lacks."""
    for effect, expected in USED.items():
        check_names(effect, *expected)
