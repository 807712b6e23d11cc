"""Parallel word count: processes take texts from a queue and merge their counts atomically.

Prints:
    {'a': 3, 'is': 2, 'red': 1, 'rose': 3}
"""

import multiprocessing
from functools import partial

from raftcoord import Client, Latch, Queue, Variable

TEXTS = ["a rose is red", "a rose", "is a rose"]


def count_words(_: int) -> None:
    """Process texts until the None sentinel arrives."""
    with Client():  # connects to the parent process's cluster
        for text in iter(lambda: Queue("texts").get(), None):
            Variable("words").update(partial(add_words, text), default={})
            Latch(len(TEXTS), "texts to count").count_down()


def add_words(text: str, words: dict[str, int]) -> dict[str, int]:
    """Return the updated counts without modifying `words`."""
    return words | {word: words.get(word, 0) + text.split().count(word) for word in text.split()}


if __name__ == "__main__":
    client = Client()  # connects to your cluster, or starts a private one
    Variable("words").delete()
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        workers = pool.map_async(count_words, range(2))
        Queue("texts").put_many(TEXTS)
        Latch(len(TEXTS), "texts to count").wait()
        Queue("texts").put_many([None, None])  # one sentinel per worker
        workers.get()
    Latch(len(TEXTS), "texts to count").delete()
    print(dict(sorted(Variable("words").get().items())))
