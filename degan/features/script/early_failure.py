"""Reports to the other workers that a script has failed before its loop."""

import contextlib
import os

from degan.core.runtime import connect
from degan.errors import UsageError
from degan.features.script import environment
from degan.features.script.site import ScriptSite
from degan.settings.schema.modes.leader import MAX_PASS_S
from degan.utils.pid_files import holder
from peers.errors import PeersError


def announce(site: ScriptSite) -> None:
    """Leave the notice and call the hooks, without the error's text. An unreachable Redis gets none."""
    settings = site.settings
    # A second start may fail only because the first one is training.
    if not _has_peers(site) or holder(site.home / "pid") is not None:
        return
    with contextlib.suppress(PeersError, UsageError, OSError):
        # For the record of what is sent.
        site.home.mkdir(parents=True, exist_ok=True)
        with contextlib.closing(connect.open_briefly(settings, site.worker, site.home, outgoing=site.outgoing)) as bus:
            for hook in site.hooks:
                hook.failed_early(bus, settings, site.outgoing, site.home)
            bus.put_notice(site.deployment.failure_notice(site.worker), _lifetime_s(site))


def withdraw(site: ScriptSite) -> None:
    """Delete a site's notice of an earlier start, so that the others wait while the script reads its data."""
    if site.deployment.notice_ttl_s is None or not _has_peers(site):
        return
    with (
        contextlib.suppress(PeersError, UsageError),
        contextlib.closing(connect.open_briefly(site.settings, site.worker, outgoing=site.outgoing)) as bus,
    ):
        bus.delete_notice()


def _has_peers(site: ScriptSite) -> bool:
    return isinstance(site.settings.peers, list) and site.outgoing.sends("notice")


def _lifetime_s(site: ScriptSite) -> int | None:
    """How long the notice lasts; None for a few seconds. A lasting notice would mislead the next attempt."""
    if site.deployment.notice_ttl_s is not None:
        return site.deployment.notice_ttl_s
    # A launcher's Redis ends with the run.
    return int(MAX_PASS_S) if site.console.is_launched or environment.LAUNCHED in os.environ else None
