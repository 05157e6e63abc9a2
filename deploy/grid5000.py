"""eight on 8 nodes of paravance; written by `degan grid5000`.

On a frontend, activate the environment of degan, which must be in the home folder. Run this program with the Python of
another environment that has enoslib, because the two need different versions of rich.
"""

import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import enoslib as en

RUN = ["deploy/experiment.yaml"]
WALLTIME = "02:00:00"
EARLY_S = 300

degan = shutil.which("degan")
if degan is None:
    print("degan is not on PATH; activate its environment", file=sys.stderr)
    sys.exit(2)
# The home folder is the same on the nodes, and so is this interpreter.
python = Path(degan).resolve().with_name("python")

conf = en.G5kConf.from_settings(job_name="eight", walltime=WALLTIME)
conf.add_machine(roles=["worker"], cluster="paravance", nodes=8)
provider = en.G5k(conf.finalize())
try:
    roles, networks = provider.init()
    began_s = time.monotonic()
    roles = en.sync_info(roles, networks)
    emulation = en.NetemHTB()
    emulation.add_constraints(roles["worker"], roles["worker"], delay="10ms", rate="1gbit")
    emulation.deploy()
    hosts = ",".join(host.address for host in roles["worker"])
    # The terminal sends Ctrl-C to the launcher, too, and the nodes are needed until that has ended.
    signal.signal(signal.SIGINT, lambda *_: None)
    process = subprocess.Popen([python, "-m", "degan", "hosts", *RUN, "--hosts", hosts, "--python", python])
    hours, minutes, seconds = map(int, WALLTIME.split(":"))
    left_s = 3600 * hours + 60 * minutes + seconds - EARLY_S - (time.monotonic() - began_s)
    try:
        process.wait(left_s)
    except subprocess.TimeoutExpired:
        process.send_signal(signal.SIGINT)
    # The workers save, and their folders are copied.
    process.wait()
finally:
    provider.destroy()
sys.exit(process.returncode)
