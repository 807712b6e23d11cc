"""Live configuration: watch a variable and apply changes without a restart.

Prints:
    Settings(color='red')
    Settings(color='blue')
"""

import threading
from dataclasses import dataclass

from raftcoord import Client, Latch, Variable


@dataclass
class Settings:
    color: str


client = Client()  # connects to your cluster, or starts a private one
settings = Variable("settings of the lamp", type=Settings)
seen = Latch(1, "the lamp is red")


def lamp() -> None:
    """Watch the settings. In production, this runs on a separate machine."""
    # A mistyped value is logged and skipped, so the lamp keeps its settings until the value is corrected.
    for change in settings.watch(deleted=False, skip_invalid=True):
        print(change.value)
        seen.count_down()
        if change.value.color == "blue":
            return


seen.delete()
settings.set(Settings("red"))
thread = threading.Thread(target=lamp)
thread.start()
seen.wait()
settings.set(Settings("blue"))
thread.join()
