"""`degan worker --join URL`: a worker that was not planned gets its number and the run's addresses."""

import json
import re
from collections.abc import Callable
from pathlib import Path

from degan.core.runtime import newcomers
from degan.errors import UsageError
from degan.settings import Experiment, redis_urls
from degan.settings.credentials import contact_of
from degan.settings.security import NEWCOMER
from degan.utils.paths import expand
from peers.errors import SetupError
from peers.membership.enrolment import enrol
from peers.types import MAX_SEATS


def join(
    load: Callable[[list[str]], Experiment],
    number: str | None,
    member: str,
    own: str | None,
    out: Path,
    log: Callable[[str], None],
    serve: Callable[[Experiment, str], None] = lambda settings, url: None,
) -> tuple[Experiment, int]:
    """Return the settings with the run's `peers` and `bus.max_workers`, and this worker's number.

    Args:
        load: returns the settings with further overrides.
        number: as given on the command line, by a worker that returns.
        member, own: the URLs of `--join` and `--redis`.
        serve: starts the Redis at `own`, if this worker has to.

    Raises:
        UsageError: the settings do not allow it, or the run refuses this worker.
    """
    if number is not None and not re.fullmatch("[0-9]{1,9}", number):
        raise UsageError("with --join, give no worker number, or the one that this worker got when it first joined")
    # What the settings rule out is refused before a number is spent.
    settings = load([f"bus.max_workers={MAX_SEATS}"])
    if settings.data.site_roots:
        raise UsageError("data.root: lists the planned workers' folders; give this worker's with --set data.root=DIR")
    if "{worker}" in (settings.security.folder or ""):
        raise UsageError("security.folder: a new worker has no number yet; use --set security.folder=DIR")
    member, own = redis_urls.normalise_url(member, "--join"), own and redis_urls.normalise_url(own, "--redis")

    worker = None if number is None else int(number)
    contact = contact_of(settings, member, own, worker or 0)
    access = contact.access
    if (
        own
        and access
        and access.user == NEWCOMER
        and access.ca
        and not Path(access.ca).with_name("redis.conf").exists()
    ):
        raise UsageError(
            f"--redis: {settings.security.folder} has no redis.conf for a new machine's Redis; leave out --redis to "
            "publish on the member's, or resume the run with new secrets"
        )
    if own:
        serve(settings, own)
    try:
        worker, directory = enrol(contact, log, worker, None if worker is None else newcomers.read(out / f"w{worker}"))
    except SetupError as error:
        raise UsageError(f"--join: {error}") from None
    newcomers.write(out / f"w{worker}", directory.listing(settings.bus.lease_s))
    if number is None:
        log(f"this is worker {worker}; to start it again, add that number and --resume latest to the same command")
    if settings.splits_one_dataset:
        twin = worker % len(directory.planned)
        log(f"the run splits one dataset, so this worker takes an absent worker's shard, or else that of worker {twin}")
    overrides = [f"peers={json.dumps(directory.planned)}", f"bus.max_workers={directory.seats}"]
    if folder := settings.security.folder:
        # The printed commands name it by a relative path, and a script may change the working folder.
        path = str(expand(folder, "security.folder").absolute())
        overrides.append(f"security.folder={json.dumps(path, ensure_ascii=False)}")
    return load(overrides), worker
