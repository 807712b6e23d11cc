"""Count to 100 through a leader failover: no increment is lost or applied twice.

Starts its own three replicas, because it kills one of them.

Prints:
    the leader has crashed
    100
"""

from raftcoord import Client, LocalCluster, Variable

with LocalCluster() as cluster, Client(cluster.address):
    for number in range(100):
        Variable("count").add()
        if number == 50:
            cluster.kill(cluster.leader())
            print("the leader has crashed")
    print(Variable("count").get())
