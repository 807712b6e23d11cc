"""A thread that outlives the main thread, or an `atexit` handler, uses raftcoord for the first time."""

import pytest

from raftcoord import Client, LocalCluster, Lock
from tests.support.scripts import run_script

pytestmark = pytest.mark.slow


MOMENTS = {
    "thread": "threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()",
    "atexit": "atexit.register(work)",
}
USES = {
    "sync": """
        def work():
            import raftcoord
            with raftcoord.Client(address):
                print(raftcoord.Lock("late").locked())
        """,
    "aio": """
        def work():
            import asyncio, raftcoord
            async def main():
                async with raftcoord.aio.Client(address):
                    print(await raftcoord.aio.Lock("late").locked())
            asyncio.run(main())
        """,
    "admin": """
        def work():
            import raftcoord
            print(not raftcoord.Admin(address).statuses())
        """,
}
HEAD = "import atexit, os, threading\naddress = os.environ['ADDRESS'].replace('127.0.0.1', 'localhost')"


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize(("use", "early"), [*((use, "import raftcoord") for use in USES), ("sync", "")])
def test_client_can_be_first_used_after_main_thread_exits(
    cluster: LocalCluster, moment: str, use: str, early: str
) -> None:
    assert run_script(HEAD, early, USES[use], MOMENTS[moment], ADDRESS=cluster.address) == "False\n"


@pytest.mark.parametrize("moment", MOMENTS)
def test_session_opened_during_shutdown_closes_with_process(
    cluster: LocalCluster, client: Client, moment: str
) -> None:
    work = """
        import raftcoord
        def work():
            print(raftcoord.Lock("kept", raftcoord.Client(address, session_ttl="10m")).acquire(timeout=5))
        """
    assert run_script(HEAD, work, MOMENTS[moment], ADDRESS=cluster.address) == "True\n"
    assert not Lock("kept", client).locked()
