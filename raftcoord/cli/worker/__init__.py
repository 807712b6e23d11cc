"""`raftcoord worker`: a supervisor, and its worker processes, each of which runs `Queue.work`.

Only the end of a process can stop a thread. So a process reports its state through a pipe (`messages.py`),
and the supervisor kills it if a job hangs or the grace ends.

Invariants:
  1. No worker process outlives the supervisor, and nothing that a job has started outlives its process.
  2. A request to drain reaches only the worker processes, so their jobs' subprocesses can finish.
  3. A claim or lock is released only once its process and that process's descendants are dead. Otherwise
     the next holder would overlap with the job.
  4. Only a process that the supervisor has killed gets its items requeued uncounted. After a crash, the
     session expires: that counts the deliveries, and spaces them.
  5. The supervisor never imports the application, and connects only if a process is silent or was killed.
  6. An error that a restart would only repeat ends the command, and is printed once.
  7. The replacement of a killed process runs suspects alone (`batch.py`), even after a timeout. Otherwise a
     job that has timed out behind the hung job would be retried with it, until both are dead-lettered.
"""
