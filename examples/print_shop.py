"""A typed queue: jobs are dataclasses, checked by mypy and validated at run time.

Prints:
    200 × flyer for 2024-05-01, 24.00
    cannot put: queue 'print shop' has type=Job: Expected `int`, got `str` - at `$.copies`
"""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum

from raftcoord import Client, Queue


class Paper(Enum):
    PLAIN = "plain"
    GLOSSY = "glossy"


@dataclass
class Job:
    """A print order."""

    title: str
    copies: int
    due: date
    paper: Paper = Paper.PLAIN


PRICES = {Paper.PLAIN: Decimal("0.05"), Paper.GLOSSY: Decimal("0.12")}

client = Client()  # connects to your cluster, or starts a private one
jobs = Queue("print shop", type=Job)
jobs.put(Job("flyer", 200, date(2024, 5, 1), Paper.GLOSSY))

with jobs.claim() as claim:
    job = claim.value
    print(f"{job.copies} × {job.title} for {job.due}, {job.copies * PRICES[job.paper]}")

try:
    jobs.put(Job("poster", "two", date(2024, 5, 2)))  # type: ignore[arg-type]  # mypy catches it too
except TypeError as error:
    print("cannot put:", error)
