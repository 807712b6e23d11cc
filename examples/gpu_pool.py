"""A resource pool: lock any two of four shared GPUs.

Prints:
    training on ('gpu-0', 'gpu-1')
    testing on ('gpu-2', 'gpu-3')
    no GPUs left for a third job
"""

from raftcoord import Client, MultiLock

GPUS = [f"gpu-{number}" for number in range(4)]

client = Client()  # connects to your cluster, or starts a private one
training, testing, third = MultiLock(GPUS), MultiLock(GPUS), MultiLock(GPUS)
training.acquire(num_locks=2)
print("training on", training.names_held)
testing.acquire(num_locks=2)
print("testing on", testing.names_held)
if not third.acquire(blocking=False, num_locks=2):
    print("no GPUs left for a third job")
testing.release()
training.release()
