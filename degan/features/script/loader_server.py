"""Preloaded by the fork server of `multiprocessing`, which starts the processes of a script's `DataLoader`.

Do not import it: every child of a fork server has the same command line, and would ignore Ctrl-C too.
"""

import signal
import sys

if any("multiprocessing.forkserver" in word for word in sys.orig_argv):
    # Ctrl-C reaches the whole process group, and the pass needs its loaders to the end. They inherit this.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
