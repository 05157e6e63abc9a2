"""The files in deploy/: what the launcher writes for an example of eight workers."""

import re
from pathlib import Path

import degan.settings
from launch.cluster import compose, grid5000, kubernetes, slurm

FOLDER = Path(__file__).parent.parent / "deploy"
EXPERIMENT = "deploy/experiment.yaml"
# The commands make a random one. Workers refuse this one, and the files omit its certificate and key.
SECRET = "change-me"
PEM = re.compile("-----BEGIN CERTIFICATE-----.*-----END PRIVATE KEY-----", re.DOTALL)


def files() -> dict[str, str]:
    """The texts by their paths in deploy/; `python -m docs.generate` writes them."""
    words = ["name=eight", "peers=8", "data.root=/data", "data.download=true"]
    experiment = degan.settings.load("mnist-iid", words)
    manifests = kubernetes.render_manifests(
        experiment, "registry/degan:1", SECRET, {"/data": "pictures", "/runs": "runs"}
    )
    script = slurm.render_script(experiment, Path("/shared/runs/eight"), ["--time=8:00:00"], python="python3")
    texts = {
        "experiment.yaml": degan.settings.dump(experiment),
        "kubernetes.yaml": manifests,
        "slurm.sh": script,
        "grid5000.py": grid5000.program(experiment, [EXPERIMENT], "paravance", "02:00:00", "10ms,1gbit"),
        **{f"compose/{name}": text for name, text in compose.files(experiment, SECRET, ["/pictures:/data"]).items()},
    }
    return {name: PEM.sub("(the certificate and its key)", text) for name, text in texts.items()}
