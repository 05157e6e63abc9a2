"""Makes each process of the tests start and end faster. Python imports this file from PYTHONPATH when it starts.

With the default threshold, the garbage collector takes a third of the time of a process that only imports torch.
"""

import atexit
import gc

gc.set_threshold(100_000)
atexit.register(gc.freeze)
