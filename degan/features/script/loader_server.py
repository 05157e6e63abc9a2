"""Preloaded by the fork server of `multiprocessing`, which starts the processes of a script's `DataLoader`.

Ctrl-C reaches the whole process group, and the pass needs its loaders to the end. They inherit the server's handlers.
"""

import signal
import sys

if any("multiprocessing.forkserver" in word for word in sys.orig_argv):
    signal.signal(signal.SIGINT, signal.SIG_IGN)
