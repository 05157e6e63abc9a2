"""The folder of a service that degan 0.3.0 has run: its policy names a number for `all`, and no sum is recorded."""

import contextlib

import msgspec

from degan.features.secure_sum.differences import Contribution
from degan.features.study.service import folder_sums
from degan.features.study.service.admission import ServiceSite
from degan.features.study.site import policy
from degan.utils import text_files
from degan.utils.logs import Log

# Only a policy file that 0.3.0 has written has this comment.
OLD_COMMENT = "# the least number of sites in a secure sum; null needs none"
# The seats of the masked sum of statistics.
STATISTICS_COHORT = "summed-with.json"
# Marks a folder whose sums are in the record.
RECORDED = "queue/sums-recorded"


def upgrade(site: ServiceSite, log: Log) -> None:
    """Update the policy file and the record of exact sums. Raises UsageError."""
    _restore_all_in_policy(site, log)

    marker = site.folder.path / RECORDED
    if not marker.exists() and folder_sums.record(site, statistics_sums(site), log):
        with contextlib.suppress(OSError):
            marker.touch()


def statistics_sums(site: ServiceSite) -> list[Contribution]:
    """The masked sum of statistics that the folder shows, if any."""
    try:
        cohort = msgspec.json.decode((site.folder.path / STATISTICS_COHORT).read_bytes(), type=tuple[str, ...])
    except OSError, msgspec.DecodeError:
        return []
    bare = Contribution.of(site.settings, site.invited.worker, "statistics", is_masked=True)
    seats = tuple(sorted({*bare.seats, *cohort}))
    return [msgspec.structs.replace(bare, experiment="an earlier request", cohort=cohort, seats=seats)]


def _restore_all_in_policy(site: ServiceSite, log: Log) -> None:
    """Write `secure_sum: all` where the file has the invitation's number of seats in its place."""
    path, invited = site.folder.policy, site.settings
    stored = policy.read(path)
    is_old = OLD_COMMENT in text_files.read(path, str(path), policy.MAX_BYTES)
    if is_old and invited.privacy.secure_sum == policy.ALL and stored.secure_sum == invited.workers:
        min_sites = max(stored.min_sites, invited.workers)
        policy.write(path, msgspec.structs.replace(stored, secure_sum=policy.ALL, min_sites=min_sites))
        log.log(f"{path} now has secure_sum: all, as the invitation has, and min_sites: {min_sites}")
