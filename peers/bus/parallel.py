"""Queries to several nodes at once, so that they cost one round trip, or one timeout, together."""

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait


def ask_all[Item, Answer](ask: Callable[[Item], Answer], items: Iterable[Item]) -> list[Answer]:
    """Return `[ask(item) for item in items]`, with all calls at once. Raises the first item's error once all ended."""
    jobs = [(item, Future[Answer]()) for item in items]
    if len(jobs) < 2:
        return [ask(item) for item, _ in jobs]

    def run(item: Item, answer: Future[Answer]) -> None:
        try:
            answer.set_result(ask(item))
        except BaseException as error:  # The caller raises it.
            answer.set_exception(error)

    # An executor's threads would delay the exit of an interrupted process by a timeout.
    for job in jobs:
        threading.Thread(target=run, args=job, name="degan-query", daemon=True).start()
    wait([answer for _, answer in jobs])
    return [answer.result() for _, answer in jobs]
