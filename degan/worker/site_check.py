"""What `degan join --check` adds to a dry run: the flags that replace the guesses, and whether enough data is left."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable

from degan.data.dataset_summary import Found
from degan.data.guesses import as_yaml
from degan.errors import DataError
from degan.utils.command_names import INVITED


def conclude(found: Found, log: Callable[[str], None]) -> None:
    """Propose the site's settings; nothing for a worker without an invitation.

    Raises:
        DataError: most images are left out, although no setting asks for that.
    """
    if INVITED not in os.environ:
        return
    if found.proposed:
        flags = (f"--set {shlex.quote(f'data.{key}={as_yaml(value)}')}" for key, value in found.proposed.items())
        log(f"if the guesses above are right, add to the command: {' '.join(flags)}")
    if found.most_lost:
        raise DataError(found.most_lost)
