"""Forks of a process that has loaded torch and user code: how to create one, and when that cannot work.

A file that a dataset keeps open (a raw file, tar, zip, npz, HDF5, sqlite) shares its offset with all forks.
A fork that seeks would make the others read the wrong samples, so each fork reopens such files.

On a machine with an accelerator the first backward pass starts autograd's threads, even if it runs on the CPU, and no
later fork can run a backward pass. So a process that will fork runs any training through `run_in_fork`.
"""

import contextlib
import fcntl
import gc
import os
import stat
import sys
import threading
import traceback
from collections.abc import Callable, Container

from degan.errors import os_errors
from degan.utils import console
from degan.utils.die_with_parent import die_with_parent

FD_FOLDER = "/proc/self/fd"
# The exit codes of a trial fork.
CANNOT_REOPEN, CANNOT_TRAIN = 3, 4


def fork(work: Callable[[], int]) -> int:
    """Fork a child that exits with the result of `work`, and dies with this process; returns its pid.

    Must be called from the main thread (see `degan.utils.die_with_parent`).

    Raises:
        UsageError: the fork fails.
    """
    parent = os.getpid()
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    fix = "start fewer workers, or raise the limit of processes (ulimit -u) or of memory"
    with os_errors("cannot start another process", fix):
        pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        die_with_parent(parent)
        reopen_files()
        restart_thread_pool()
        code = work()
    except SystemExit as ending:
        code = ending.code if isinstance(ending.code, int) else int(ending.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        # The parent's exit handlers must not run here, and unloading torch takes a second of CPU.
        os._exit(code)


def restart_thread_pool() -> None:
    """Have torch replace the thread pool that a fork has lost, while this process has only one thread.

    Otherwise the first operation of each new thread does so without a lock, and one of two concurrent threads can
    fail with "Invalid thread pool".
    """
    if "torch" in sys.modules:
        import torch

        torch.set_num_threads(torch.get_num_threads())


def wait_for(pid: int) -> int:
    """Wait for a child process; returns its exit code, or minus the number of the signal that killed it."""
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def run_in_fork(work: Callable[[], object], command: str = "degan") -> None:
    """Run `work`, which must save its own result, in a fork. If the fork fails, this process exits in the same way."""
    code = wait_for(fork(lambda: console.run(command, lambda: 0 if work() else 0)))
    if code < 0:
        os.kill(os.getpid(), -code)
    if code:
        sys.exit(code)


def descriptors() -> dict[int, int]:
    """Map each open descriptor except the standard streams to its `st_mode`; {} without /proc."""
    modes = {}
    for name in os.listdir(FD_FOLDER) if os.path.isdir(FD_FOLDER) else ():
        # The descriptor that has read the folder is closed by now.
        with contextlib.suppress(OSError):
            modes[int(name)] = os.fstat(int(name)).st_mode
    return {fd: mode for fd, mode in modes.items() if fd > 2}


def reopen_files() -> bool:
    """Give this process its own offset in each readable regular file that it has inherited.

    Returns:
        Whether all files could be reopened; those that could not are left unchanged.
    """
    is_complete = True
    for fd, mode in descriptors().items():
        flags = fcntl.fcntl(fd, fcntl.F_GETFL)
        # Processes that write to one file, such as a log, need the shared offset.
        if not stat.S_ISREG(mode) or flags & os.O_ACCMODE == os.O_WRONLY:
            continue
        try:
            reopened = os.open(f"{FD_FOLDER}/{fd}", flags & (os.O_ACCMODE | os.O_APPEND))
        except OSError:
            is_complete = False
            continue
        os.lseek(reopened, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(reopened, fd, os.get_inheritable(fd))
        os.close(reopened)
    return is_complete


def why_fork_lacks_device() -> str:
    """Why a fork of this process could not use the accelerator, such as "has used CUDA"; "" if it could."""
    import torch

    from degan.utils import device_backend

    if torch.cuda.is_initialized() or device_backend.has_started_nvidia_driver():
        return "has used CUDA"
    # Counting the devices may be enough, which torch admits only in the fork.
    is_bad_fork = getattr(device_backend.module(), "_is_in_bad_fork", bool)
    if device_backend.is_initialised() or (device_backend.may_have_devices() and wait_for(fork(is_bad_fork))):
        return f"has used the device {device_backend.kind()}"
    return ""


def count_devices_in_fork() -> int:
    """The number of usable devices, without starting the driver in this process. Main thread only."""
    from degan.utils import device_backend

    if not device_backend.may_have_devices():
        return 0
    # An error gives the code 1.
    return max(0, wait_for(fork(lambda: device_backend.usable() + 1)) - 1)


def why_fork_is_unsafe(before: Container[int]) -> str:
    """Why a fork of this process could not train, such as "has used CUDA"; "" if it could.

    Args:
        before: the descriptors that were open before user code ran.
    """
    if reason := why_fork_lacks_device():
        return reason
    gc.collect()
    # LMDB keeps a table of its readers, which forks would share.
    if any(os.readlink(f"{FD_FOLDER}/{fd}").endswith(("/lock.mdb", "-lock")) for fd in descriptors()):
        return "keeps an LMDB environment open"
    opened = [mode for fd, mode in descriptors().items() if fd not in before]
    if any(stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode) for mode in opened):
        return "keeps a connection open"
    # A fork does not need tqdm's monitor thread.
    threads = [one for one in threading.enumerate() if type(one).__module__ != "tqdm._monitor"]
    if threads != [threading.main_thread()]:
        return "has started threads"
    if not os.path.isdir(FD_FOLDER):
        return f"may keep files open, which cannot be checked without {FD_FOLDER}"
    reasons = {0: "", CANNOT_REOPEN: "keeps a file open that cannot be opened again"}
    return reasons.get(wait_for(fork(_probe_in_fork)), "has run a backward pass")


def _probe_in_fork() -> int:
    """Run the checks that need a fork. Reopening files in the parent would release its locks."""
    import torch

    if not reopen_files():
        return CANNOT_REOPEN
    try:
        with torch.inference_mode(False), torch.enable_grad():
            torch.zeros((), device="cpu", requires_grad=True).backward()
    except RuntimeError:
        return CANNOT_TRAIN
    return 0
