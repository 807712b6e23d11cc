"""joblib reuses its workers. A task uses its caller's namespace and cluster, or raises."""

import os
import subprocess
import sys
import textwrap

import pytest

from raftcoord import LocalCluster

pytestmark = pytest.mark.slow

PRELUDE = """
import asyncio, sys, threading
from joblib import Parallel, delayed
ONE, TWO = sys.argv[1:]
def run(task, *arguments):
    try:
        [result] = set(Parallel(n_jobs=2)(delayed(task)(*arguments) for _ in range(4)))
    except RuntimeError as error:
        result = "raises" if "arguments" in str(error) or "no client" in str(error) else error
    print(result, flush=True)
def describe(client):
    return f"{client.namespace}@{1 + (client.addresses[0] == TWO)}"
def where(variable=None):
    import raftcoord
    return describe((variable or raftcoord.Variable("rows")).client)
"""


@pytest.fixture(scope="module")
def other_cluster():
    with LocalCluster(1) as started:
        yield started


@pytest.fixture
def output(cluster, other_cluster, tmp_path):
    def run_program(source, **variables):
        program = PRELUDE + textwrap.dedent(source)
        command = [sys.executable, "-c", program, cluster.address, other_cluster.address]
        env = os.environ | {"TMPDIR": str(tmp_path)} | variables
        lines = subprocess.run(command, env=env, stdout=subprocess.PIPE, text=True, check=True).stdout.split()
        assert not list(tmp_path.glob("raftcoord-*sync*")) + list(tmp_path.glob("raftcoord-aio*"))
        return lines

    return run_program


def test_workers_follow_clients_that_are_opened_in_turn(output):
    source = """
        from raftcoord import Client, Variable, aio
        def own_client():
            with Client(namespace="own") as client:
                return describe(client)
        def where_async():
            return describe(aio.Variable("rows").client)
        for address, namespace in (ONE, "a"), (ONE, "b"), (TWO, "b"), (TWO, None):
            with Client(address, namespace=namespace):
                run(where)
        with Client(TWO, namespace="c"):
            run(own_client)
        run(where)
        async def main(address, namespace):
            async with aio.Client(address, namespace=namespace):
                run(where_async)
        asyncio.run(main(ONE, "d")), asyncio.run(main(TWO, "e"))
    """
    assert output(source) == ["a@1", "b@1", "b@2", "None@2", "own@2", "raises", "d@1", "e@2"]


def test_workers_that_are_older_than_every_client_follow_it(output, cluster):
    source = """
        run(where)
        from raftcoord import Client
        with Client(TWO, namespace="a"):
            run(where)
        run(where)
    """
    assert output(source, RAFTCOORD_ADDRESS=cluster.address) == ["None@1", "a@2", "None@1"]


def test_workers_use_the_namespace_of_the_environment_after_a_block(output, cluster):
    source = """
        from raftcoord import Client
        with Client():
            run(where)
        run(where)
    """
    assert output(source, RAFTCOORD_ADDRESS=cluster.address, RAFTCOORD_NAMESPACE="a") == ["a@1", "a@1"]


def test_workers_follow_a_client_of_the_address_file(output, cluster, tmp_path):
    source = """
        from raftcoord import Client, Variable
        def follows_file():
            return Variable("rows").client.aio.replicas.file is not None
        with Client(namespace="a"):
            run(where), run(follows_file)
    """
    (file := tmp_path / "addresses").write_text(cluster.address)
    assert output(source, RAFTCOORD_ADDRESS_FILE=str(file)) == ["a@1", "True"]


def test_workers_follow_a_parent_that_has_set_its_own_tempdir(output):
    source = """
        import tempfile
        from raftcoord import Client
        tempfile.tempdir = tempfile.mkdtemp()
        for namespace in "a", "b":
            with Client(ONE, namespace=namespace):
                run(where)
    """
    assert output(source) == ["a@1", "b@1"]


def test_workers_raise_while_several_clients_could_be_meant(output):
    source = """
        from raftcoord import Client, Variable
        def request():
            with Client(ONE, namespace="request"):
                run(where), run(where, Variable("rows")), run(abs, -1)
        with Client(ONE, namespace="outer"):
            with Client(ONE, namespace="first"):
                run(where)
            for address, namespace in (ONE, "second"), (TWO, "outer"):
                with Client(address, namespace=namespace):
                    run(where)
                run(where)  # after an error, joblib starts new workers
            (thread := threading.Thread(target=request)).start()
            thread.join()
            run(where)
    """
    assert output(source) == ["first@1", *["raises", "outer@1"] * 2, "raises", "request@1", "1", "outer@1"]


def test_process_without_workers_writes_no_file(output):
    source = """
        import os
        from raftcoord import Client
        with Client(ONE):
            os._exit(0)  # as a forked job does, which would leave the file behind
    """
    assert output(source) == []


def test_workers_raise_if_their_parent_cannot_list_its_clients(output):
    source = """
        import errno, tempfile
        from raftcoord import Client
        def full(**options):
            raise OSError(errno.ENOSPC, "No space left on device")
        with Client(ONE, namespace="a"):
            run(where)
        tempfile.mkstemp = full
        with Client(ONE, namespace="b"):
            run(where)
    """
    assert output(source) == ["a@1", "raises"]
