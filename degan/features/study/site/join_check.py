"""`join --check`: whether a site could take part. Nothing is written to the relay."""

from collections.abc import Callable, Sequence

from degan.errors import UsageError
from degan.settings import Experiment
from degan.settings.credentials import access_of
from degan.settings.peers_wording import degan_wording
from degan.utils.logs import Log
from peers.bus.redis.client import connect, disconnect
from peers.bus.redis.proxy import route_to
from peers.bus.redis.url import RedisUrl
from peers.errors import SetupError


def run(
    experiment: Experiment,
    worker: int,
    changed: Sequence[str],
    code_review_hint: str,
    dry_run: Callable[[], int],
    log: Log,
) -> int:
    """Run all checks, also after one has failed; returns 0.

    Args:
        changed: the shared settings in which the site differs from its invitation.
        code_review_hint: what the site must do before the study's code may run; empty if nothing.
        dry_run: reads the data and builds the networks, prints what it finds, and returns an exit code.

    Raises:
        UsageError: lists every failed check.
    """
    failures = [f"--set changes {', '.join(changed)}, on which all sites must agree; leave it out"] if changed else []
    try:
        with degan_wording(is_site=True):
            log.log(_check_relay(experiment, worker))
    except SetupError as error:
        failures.append(str(error))
    if code_review_hint:
        failures.append(f"the data was not read: {code_review_hint}")
    elif dry_run():
        failures.append("this site cannot start; the error above gives the cause and the fix")
    if failures:
        raise UsageError("\n".join(failures))
    log.log("This site is ready, and none of the listed data was sent. To take part, run it without --check.")
    return 0


def _check_relay(experiment: Experiment, worker: int) -> str:
    """Log in to the relay, and describe the route. Raises SetupError: it is unreachable, or refuses the login."""
    assert isinstance(experiment.peers, list), "an invitation names a relay"
    url = RedisUrl.of(experiment.peers[worker])
    disconnect(connect(url.far, 0.0, access=access_of(experiment, worker)[0]))
    proxy = route_to(url.place.host, url.place.port).proxy
    route = f"through the proxy {proxy}" if proxy else "directly"
    return f"The relay {url} answers {route}, and accepts the invitation."
