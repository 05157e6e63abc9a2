"""The folder of a service that degan 0.3.0 has run: its policy names a number for `all`, and no sum is recorded."""

from pathlib import Path

import msgspec

# Only a policy file that 0.3.0 has written has this comment.
OLD_COMMENT = "# the least number of sites in a secure sum; null needs none"
# The seats of the masked sum of statistics.
STATISTICS_COHORT = "summed-with.json"
# Marks a folder whose sums are in the record.
RECORDED = "queue/sums-recorded"


def statistics_cohort(folder: Path) -> tuple[str, ...] | None:
    """The seats of the masked sum of statistics that the folder shows; None without one."""
    try:
        return msgspec.json.decode((folder / STATISTICS_COHORT).read_bytes(), type=tuple[str, ...])
    except OSError, msgspec.DecodeError:
        return None


def stands_for_all(policy: str, secure_sum: object, seats: int) -> bool:
    """Whether the `secure_sum` of a policy with this text stands for the `all` of an invitation with so many seats."""
    return OLD_COMMENT in policy and secure_sum == seats
