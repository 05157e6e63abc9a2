"""The fork server of `multiprocessing`, which starts the processes of a script's `DataLoader`, and preloads this."""

import signal
import sys
import traceback

IS_SERVER = any("multiprocessing.forkserver" in word for word in sys.orig_argv)
ADVICE = (
    'multiprocessing imports the script again and pickles the dataset, so train under `if __name__ == "__main__":` '
    'and use no lambda, or begin the script with multiprocessing.set_start_method("fork")'
)


def has_failed_to_start(error: BaseException | None) -> bool:
    """Whether an error, or one that it has replaced, arose while the fork server was to start a process."""
    if error is None:
        return False
    files = (frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(file.endswith("popen_forkserver.py") for file in files) or has_failed_to_start(error.__context__)


if IS_SERVER:
    # Ctrl-C reaches the whole process group, and the pass needs its loaders to the end. They inherit this.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
