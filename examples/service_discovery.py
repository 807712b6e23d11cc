"""Service discovery: two servers register, one crashes, and clients stop picking it.

Prints:
    2 servers
    a server crashed
    host2:8000
"""

import time
from multiprocessing import get_context

from raftcoord import Client, Service


def serve(address: str) -> None:
    """Stay registered until the process is killed."""
    with Service("web", client=Client(session_ttl="1s", set_as_default=False)).register(address):
        time.sleep(60)


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    server = get_context("spawn").Process(target=serve, args=("host1:8000",))
    server.start()
    web = Service("web")
    with Service("web").register("host2:8000"):
        while len(web.addresses()) < 2:
            time.sleep(0.1)
        print("2 servers")
        server.kill()
        server.join()
        print("a server crashed")
        while len(web.addresses()) > 1:
            time.sleep(0.1)
        print(web.pick())
