"""Worker liveness: each worker sets an ephemeral variable, which is deleted when its session ends.

Prints:
    ['ada', 'bob']
    ['bob']
"""

from raftcoord import Client, Variable

WORKERS = ("ada", "bob", "cleo")


def report_for_work(name: str) -> Client:
    """Start a worker. In production, each worker is a separate process."""
    worker = Client(name=name, set_as_default=False)
    Variable(("alive", name), worker).set(True, ephemeral=True)
    return worker


def is_alive(name: str) -> bool:
    return bool(Variable(("alive", name)).get(default=False))


client = Client()  # connects to your cluster, or starts a private one
ada, bob = report_for_work("ada"), report_for_work("bob")
print([name for name in WORKERS if is_alive(name)])
ada.close()  # after a crash, the variable would last until the session expires (10 s)
print([name for name in WORKERS if is_alive(name)])
