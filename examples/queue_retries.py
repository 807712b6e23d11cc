"""Retries with backoff: a failed job is redelivered later, and other jobs proceed meanwhile.

Prints:
    zoe's mail server is down
    sent to anna
    sent to ben
    sent to zoe, attempt 2
"""

from raftcoord import Client, Queue

client = Client()  # connects to your cluster, or starts a private one
mails = Queue("mails", retry_delay="500ms", deliveries_max=5, dead_letter="undelivered mails")
mails.put_many(["zoe", "anna", "ben"])


def send(name: str, attempt: int) -> None:
    """Send a mail; the first attempt for zoe fails."""
    if name == "zoe" and attempt == 1:
        raise ConnectionError(f"{name}'s mail server is down")
    print(f"sent to {name}" + (f", attempt {attempt}" if attempt > 1 else ""))


for mail in mails.claims(timeout="2s"):  # a real worker has no timeout, and waits for the next mail
    try:
        with mail:
            send(mail.value, mail.deliveries)
    except ConnectionError as error:
        print(error)
