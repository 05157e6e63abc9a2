"""Brings a study's folder that was restored from a backup up to date, from the relay and from the sites' copies.

Only records with the organiser's own signature are taken. A number that a site has seen is not used again, even if its
request is lost. If the organiser has used one again while nobody could tell, the experiment that it has now keeps the
number if a site has begun it, and otherwise moves to the end of the queue. The index lists the loser as `replaced`.
"""

import contextlib
from collections.abc import Iterator

from msgspec.structs import replace

from degan.features.study.organiser import drafts
from degan.features.study.organiser.queue_folder import QueueFolder
from degan.features.study.relay.relay_queue import RelayQueue, States
from degan.features.study.reports.comparison import number_ranges
from degan.features.study.submission import InvalidRecordError, QueueIndex, Submission, verify_record, verify_submission
from degan.utils.logs import Log

# A site's states are not signed, so they may skip only this many numbers.
MAX_SKIPPED = 1000


def catch_up(queue: QueueFolder, relay: RelayQueue, study: str, states: States, log: Log) -> QueueIndex:
    """Update the folder, and return its index. Raises as `QueueFolder`, and redis.RedisError."""
    before = queue.index(study)
    own = {one.number: one for one in queue.submissions()}
    copies = list(_signed_copies(relay, queue.public_key(), study))
    indices = [before, *(index for index, _ in copies)]
    replaced = {digest for index in indices for digest in index.replaced}
    begun = {(number, one.digest) for of_seat in states.values() for number, one in of_seat.items() if one.has_begun}
    last = max(index.last for index in indices)
    last = max([last, *(number for of_seat in states.values() for number in of_seat if number <= last + MAX_SKIPPED)])

    taken: dict[int, Submission] = {}
    stopped, resumed = _stops(before, own, copies)
    for _, submissions in copies:
        for theirs in submissions:
            number, ours = theirs.number, own.get(theirs.number)
            if theirs == ours or theirs.digest in replaced or not _fetch_files(theirs, queue, relay):
                continue
            if ours is not None and ours.digest not in replaced:
                if (number, ours.digest) in begun:
                    replaced.add(theirs.digest)
                    log.warn(f"warning: a lost experiment had the number {number} too; its results stay at its sites")
                    continue
                last += 1
                replaced.add(ours.digest)
                own[last] = taken[last] = drafts.renumbered(ours, last)
                if ours.digest in stopped:
                    stopped.add(own[last].digest)
                log.warn(f"warning: the sites had an experiment {number} already, so yours is now experiment {last}")
            own[number] = taken[number] = theirs

    newest = max(indices, key=lambda index: index.serial)
    lifted = {number for number, one in own.items() if one.digest in resumed}
    after = replace(
        before,
        serial=newest.serial,
        last=last,
        stopped=tuple(sorted(number for number, one in own.items() if one.digest in stopped)),
        resumed=(*newest.resumed, *sorted(lifted.difference(newest.resumed))),
        replaced=tuple(sorted(replaced)),
        withdrawn=before.withdrawn.union(*(index.withdrawn for index in indices)),
        relay_loss=max(index.relay_loss for index in indices),
    )
    if taken or after != before:
        for submission in taken.values():
            queue.add(submission)
        queue.commit(after)
    if taken:
        log.warn(f"warning: the study's folder was out of date; it now has experiment {number_ranges(sorted(taken))}")
    if lost := [number for number in range(before.last + 1, last + 1) if number not in own]:
        log.warn(f"warning: the sites know experiment {number_ranges(lost)}, but none has sent its request so far")
    return queue.index(study)


def _stops(
    before: QueueIndex, own: dict[int, Submission], copies: list[tuple[QueueIndex, list[Submission]]]
) -> tuple[set[str], set[str]]:
    """The digests of the stopped experiments, and of those whose stop a copy has lifted. The newest index decides."""
    stopped = {own[number].digest for number in before.stopped if number in own}
    resumed = set()
    for index, submissions in sorted(copies, key=lambda copy: copy[0].serial):
        for theirs in submissions:
            if theirs == own.get(theirs.number) and index.serial <= before.serial:
                continue
            if theirs.number in index.stopped:
                stopped.add(theirs.digest)
            elif index.is_resumed(theirs.number):
                stopped.discard(theirs.digest)
                resumed.add(theirs.digest)
    return stopped, resumed


def _signed_copies(relay: RelayQueue, key: str, study: str) -> Iterator[tuple[QueueIndex, list[Submission]]]:
    """The verified index and experiments of the relay, and of each site's copy."""
    for copy in (None, *relay.copies()):
        try:
            index = verify_record(copy.index if copy else relay.index() or b"", QueueIndex, key, study)
        except InvalidRecordError:
            continue
        submissions = []
        for number, signed in (copy.experiments if copy else relay.experiments(range(1, index.last + 1))).items():
            with contextlib.suppress(InvalidRecordError):
                submissions.append(verify_submission(signed, number, key, study))
        yield replace(index, last=max([index.last, *(one.number for one in submissions)])), submissions


def _fetch_files(submission: Submission, queue: QueueFolder, relay: RelayQueue) -> bool:
    """Store the attached files that the relay has; returns whether the experiment can be loaded."""
    for digest in filter(None, (submission.code, submission.weights, submission.manifest)):
        if not queue.file(digest).exists() and (content := b"".join(relay.file(digest))):
            queue.attach(content)
    return not submission.code or queue.file(submission.code).exists()
