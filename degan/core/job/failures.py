"""Turns the errors that the user can fix into one line with cause and fix."""

import errno

from degan.errors import UsageError
from degan.utils import device_errors
from degan.utils.command_names import resume_option
from degan.utils.console import format_os_error

# The fix for an OS error, by errno.
FIXES = {
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "make room"),
    **dict.fromkeys((errno.EMFILE, errno.ENFILE), "raise the limit of open files (ulimit -n)"),
    **dict.fromkeys((errno.EROFS, errno.EACCES, errno.EPERM), "choose another --out, or make it writable"),
    errno.EIO: "check the disk",
}


def explain(error: Exception) -> str | None:
    """Return the one-line message for an error; None for a bug in degan."""
    if line := device_errors.explain(error):
        return f"{line}; {resume_option()} continues from the last checkpoint"
    text = str(error)
    if isinstance(error, UsageError):
        return text
    # `peers` explains socket errors.
    if isinstance(error, OSError) and (error.filename or not isinstance(error, ConnectionError | TimeoutError)):
        fix = FIXES.get(error.errno or 0, "correct this")
        return f"{format_os_error(error)}; {fix}, and start the worker again with {resume_option()}"

    # Neither Python nor torch on a CPU has an exception type for these.
    runtime_text = text if isinstance(error, RuntimeError) else ""
    if "can't start new thread" in runtime_text:
        return "cannot start another thread; start fewer workers, or raise the limit of processes (ulimit -u)"
    if isinstance(error, MemoryError) or "can't allocate memory" in runtime_text or "out of memory" in runtime_text:
        cause = text.partition("\n")[0] or "no memory is left"
        return f"{cause}; use a smaller model or data.batch_size"
    return None
