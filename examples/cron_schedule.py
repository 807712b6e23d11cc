"""A distributed cron job: the cluster enqueues it every night, and any worker runs it.

No machine needs a crontab. If the worker crashes, the job is redelivered to another worker.

Prints:
    due at 02:00
    writing the report
"""

from raftcoord import Client, Queue, Schedule

client = Client()  # connects to your cluster, or starts a private one
nightly = Schedule("report", into="nightly jobs", cron="0 2 * * *", tz="Europe/Zurich", item="report")
nightly.start()  # call once, for example at deployment; the schedule outlives this process
print("due at", nightly.next_due().strftime("%H:%M"))

jobs = Queue("nightly jobs")
jobs.put("report")  # simulate the 02:00 run, like `raftcoord schedule run report`
with jobs.claim() as claim:  # the worker's side
    print("writing the", claim.value)

nightly.stop()  # clean up
