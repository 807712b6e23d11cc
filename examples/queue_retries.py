"""Retries with backoff: a failed job is redelivered later, and other jobs proceed meanwhile.

Prints:
    zoe's mail server is down
    sent to anna, attempt 1
    sent to ben, attempt 1
    sent to zoe, attempt 2
"""

from raftcoord import Client, Queue

client = Client()  # connects to your cluster, or starts a private one
mails = Queue("mails", deliveries_max=5, dead_letter="undelivered mails")
mails.put_many(["zoe", "anna", "ben"])
sent: dict[str, int] = {}


def send(name: str, attempt: int) -> None:
    """Send a mail; the first attempt for zoe fails."""
    if name == "zoe" and attempt == 1:
        raise ConnectionError(f"{name}'s mail server is down")
    sent[name] = attempt


for mail in mails.claims():
    try:
        with mail:
            send(mail.value, mail.deliveries)
    except ConnectionError as error:
        print(error)
    if len(sent) == 3:  # a real worker keeps waiting for the next mail
        break

for name, attempt in sorted(sent.items()):
    print(f"sent to {name}, attempt {attempt}")
