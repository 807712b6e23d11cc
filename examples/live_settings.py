"""Live configuration: watch a variable and apply changes without a restart.

Prints:
    {'color': 'red'}
    {'color': 'blue'}
"""

import threading

from raftcoord import UNSET, Client, Latch, Variable

client = Client()  # connects to your cluster, or starts a private one
settings = Variable("settings of the lamp")
seen = Latch(1, "the lamp is red")


def lamp() -> None:
    """Watch the settings. In production, this runs on a separate machine."""
    for change in settings.watch():
        if change.value is not UNSET:
            print(change.value)
            seen.count_down()
            if change.value["color"] == "blue":
                return


seen.delete()
settings.set({"color": "red"})
thread = threading.Thread(target=lamp)
thread.start()
seen.wait()
settings.update(lambda old: {**old, "color": "blue"})
thread.join()
