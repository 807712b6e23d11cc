"""The client works in an application's tests, which freeze the clock or mock `asyncio.sleep`.

Both affect the modules that load meanwhile, so each test runs a script in a new interpreter.
"""

import pytest

from raftcoord import LocalCluster
from tests.support.scripts import run_script

pytestmark = pytest.mark.slow

DATES = """
    from __future__ import annotations
    import dataclasses, datetime, os, warnings, zoneinfo
    from freezegun import freeze_time

    warnings.filterwarnings("ignore", ".* size changed")  # from any Cython module that loads while frozen
    REAL = (datetime.datetime, datetime.date)
    BERLIN = zoneinfo.ZoneInfo("Europe/Berlin")

    @dataclasses.dataclass
    class Job:
        created: datetime.datetime
        day: datetime.date

    def check_dates():
        import raftcoord

        now, today = datetime.datetime.now(), datetime.date.today()
        repeated_hour = datetime.datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)
        with raftcoord.Client(os.environ["ADDRESS"]):
            for value in now, today, datetime.datetime.now(datetime.UTC), repeated_hour:
                for kind in None, type(value):
                    (variable := raftcoord.Variable(type=kind)).set(value)
                    assert (read := variable.get()) == value and type(read) in REAL, read
                    assert read.isoformat() == value.isoformat(), read
            (jobs := raftcoord.Queue(type=Job)).put(Job(now, today))
            assert jobs.get(timeout=20) == Job(now, today)
            schedule = raftcoord.Schedule("often", raftcoord.Queue(), cron="*/20 * * * *", tz="Europe/Berlin")
            print(schedule.next_due(repeated_hour).timestamp() - repeated_hour.timestamp())
    """
IMPORT_ORDERS = {
    "before": "check_dates()",
    "by freezegun": "import raftcoord",  # it reads every name of every module, and so loads the lazy ones
    "while frozen": "",
}


@pytest.mark.parametrize("order", IMPORT_ORDERS)
def test_dates_round_trip_during_and_after_frozen_clock(cluster: LocalCluster, order: str) -> None:
    source = """
        with freeze_time("2024-05-01 09:00"):
            check_dates()
        check_dates()
        """
    printed = run_script(DATES, IMPORT_ORDERS[order], source, ADDRESS=cluster.address)
    assert printed.split()[-2:] == ["600.0", "600.0"]


def test_frozen_clock_keeps_locks_and_timeouts_of_synchronous_client(cluster: LocalCluster) -> None:
    source = """
        import os, raftcoord
        from freezegun import freeze_time

        with raftcoord.Client(os.environ["ADDRESS"], session_ttl="1m"), raftcoord.Lock(fenced=True):
            with freeze_time("2024-05-01 09:00") as clock:
                clock.tick(3600)
                try:
                    raftcoord.Queue().get(timeout=0.1)
                except TimeoutError:
                    print(raftcoord.Variable().add(1))
            print(raftcoord.Variable().add(2))
        """
    assert run_script(source, ADDRESS=cluster.address) == "1\n2\n"


MOCKED_SLEEP = """
    import asyncio, logging, os, sys
    from unittest import mock
    import raftcoord

    logging.disable(logging.WARNING)  # about the lost connection

    def fail(*_):
        print("called by", asyncio.current_task().get_coro().__qualname__, file=sys.stderr)
        os._exit(1)  # a loop around the mock never yields, so nothing else would end it

    async def test(cluster):
        from raftcoord import aio  # a module that loads under the mock must not keep it

        async with aio.Client(cluster.address, session_ttl="1m"), aio.Lock("retry"):
            await aio.Variable("attempts").add()
            cluster.kill(cluster.leader())
            await aio.Variable("attempts").get()
            for index in range(3):  # with no replica to reach, the client has to back off
                cluster.kill(index)
            asyncio.get_running_loop().call_later(0.2, cluster.heal)
            print(await aio.Variable("attempts").add())

    with raftcoord.LocalCluster(3) as cluster, mock.patch("asyncio.sleep", side_effect=fail):
        asyncio.run(test(cluster))
    """


def test_client_does_not_call_mocked_sleep_even_in_failover() -> None:
    assert run_script(MOCKED_SLEEP) == "2\n"
