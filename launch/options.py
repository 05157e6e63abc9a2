"""The options of the launcher's commands. Each `dest` is a parameter of the command's function."""

from argparse import ArgumentParser, ArgumentTypeError

from degan.settings import code_option
from degan.utils.option_checks import DefaultInt
from launch.local.servers import KINDS


def split_hosts(text: str) -> list[str]:
    return [host.strip() for host in text.split(",")] if text else []


def _add_experiment(parser: ArgumentParser) -> None:
    where = "experiment file, run folder, or the name of a bundled experiment"
    parser.add_argument(
        "file", metavar="FILE", nargs="?", help=f"{where}; default: $DEGAN_CONFIG, else ./experiment.yaml"
    )
    add_overrides(parser, "override a setting; repeatable")


def add_overrides(parser: ArgumentParser, help_text: str) -> None:
    parser.add_argument("--set", dest="overrides", metavar="a.b=c", action="append", default=[], help=help_text)
    code_option.add_options(parser)


def _add_workers(parser: ArgumentParser) -> None:
    parser.add_argument("--workers", metavar="N", type=int, help="number of workers; default: from peers")


def _add_resume(parser: ArgumentParser) -> None:
    parser.add_argument("--resume", action="store_true", help="continue the run in the folder FILE")


def _add_minutes(parser: ArgumentParser) -> None:
    parser.add_argument("--minutes", metavar="N", type=float, help="with --resume: train N minutes more")


def _add_container_options(parser: ArgumentParser, mount: str, help_text: str) -> None:
    parser.add_argument("--mount", dest="mounts", metavar=mount, action="append", default=[], help=help_text)
    parser.add_argument("--gpus", metavar="N", type=int, default=0, help="GPUs per worker; default: 0")
    _add_resume(parser)


def _add_training_options(parser: ArgumentParser, dry: str) -> None:
    parser.add_argument("--dry-run", dest="is_dry", action="store_true", help=dry)
    parser.add_argument("--quiet", action="store_true", help="show only events, warnings and errors")
    parser.add_argument("--log-json", action="store_true", help="print each line as a JSON object")


class DefaultValue(str):
    """An option's default, which the command may replace. A value that the user typed is a plain `str`."""


def _latest(text: str) -> str:
    if text != "latest":
        raise ArgumentTypeError(f"invalid choice: {text!r} (only latest); degan fork goes back to an older checkpoint")
    return text


def new(parser: ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", nargs="?", help="experiment name; default: the name of this folder")
    parser.add_argument(
        "--data",
        metavar="NAME",
        default=DefaultValue("digits"),
        help="the dataset, as in data.name; default: digits, or folder with --root",
    )
    parser.add_argument("--root", metavar="DIR", help="the folder with the data, as in data.root")
    parser.add_argument(
        "--set",
        dest="overrides",
        metavar="data.b=c",
        action="append",
        default=[],
        help="a data setting, such as data.label_column=diagnosis; repeatable",
    )
    parser.add_argument(
        "--mode",
        metavar="NAME",
        default=DefaultValue("partial_exchange"),
        help="a mode, or degan, fegan, flgan, mdgan or lipizzaner; default: partial_exchange",
    )
    parser.add_argument(
        "--workers",
        metavar="N",
        type=int,
        default=DefaultInt(2),
        help="number of workers on this machine; default: for a GAN on images, by the cores or GPUs; else 2",
    )
    parser.add_argument("--hosts", metavar="a,b,c", default="", help="one host per worker, instead of --workers")
    _add_ssh(parser)
    parser.add_argument("--no-measure", action="store_true", help="do not contact the hosts to measure their links")
    parser.add_argument(
        "--kind", choices=("photos", "drawings"), help="the GAN's recipe; scans are photos; default: by the images"
    )
    parser.add_argument(
        "--size",
        type=int,
        choices=(32, 64, 128, 256, 512),
        help="the side of a GAN's images; default: by images and time",
    )
    parser.add_argument(
        "--from", dest="earlier", metavar="RUN", help="start from this run's GAN; it grows with --size and --minutes"
    )
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--step", type=int, metavar="N", help="with --from: the model of this step")
    source.add_argument("--best", action="store_true", help="with --from: the model of the best round")
    parser.add_argument("--device", metavar="NAME", help="cpu, cuda, or mps on a Mac; default: cuda if there is one")
    parser.add_argument("--classify", action="store_true", help="write a pretrained classifier instead of a GAN")
    parser.add_argument(
        "--epsilon", metavar="E", type=float, help="write a model with differential privacy for each patient, such as 3"
    )
    parser.add_argument(
        "--minutes", metavar="N", type=float, help="how long the run may take on this machine; default: about ten"
    )
    parser.add_argument(
        "--algorithm",
        dest="is_algorithm",
        action="store_true",
        help="write algorithm.py instead, a template for custom algorithms",
    )


def local(parser: ArgumentParser) -> None:
    _add_experiment(parser)
    parser.add_argument("--out", metavar="DIR", help="the run folder; default: runs/NAME")
    _add_workers(parser)
    parser.add_argument(
        "--bus", choices=("auto", *KINDS), default="auto", help="the Redis implementation; default: the first one found"
    )
    parser.add_argument(
        "--servers",
        choices=("each", "one"),
        default="each",
        help="one Redis per worker process (default), or one for all",
    )
    parser.add_argument("--port", metavar="BASE", type=int, help="the first Redis port; default: any free ports")
    parser.add_argument(
        "--resume",
        nargs="?",
        const="latest",
        type=_latest,
        choices=("latest",),
        help="resume the run in DIR from its newest checkpoints",
    )
    _add_minutes(parser)
    parser.add_argument(
        "--isolated", action="store_true", help="do not fork; each worker loads the libraries and data itself"
    )
    parser.add_argument(
        "--per-process",
        metavar="K",
        type=int,
        help="run K workers as threads of one process, for hundreds of workers; they fail together",
    )
    _add_training_options(parser, dry="check everything, print the plan, and start nothing")


def hosts(parser: ArgumentParser) -> None:
    _add_experiment(parser)
    parser.add_argument(
        "--hosts", metavar="a,b,c", required=True, help="one host per worker, or a file that lists them"
    )
    parser.add_argument("--out", metavar="DIR", help="the run folder on this machine; default: runs/NAME")
    _add_ssh(parser)
    _add_sync(parser)
    parser.add_argument("--resume", action="store_true", help="watch or resume the run in DIR, on any hosts")
    _add_minutes(parser)
    parser.add_argument(
        "--encryption",
        choices=("auto", "tls", "key", "off"),
        default="auto",
        help="tls: a run key and TLS; key: a run key, but passwords in clear; default: auto, which is tls",
    )
    _add_real_images(parser)
    _add_training_options(parser, dry="print the plan without contacting a host")


def _add_ssh(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--python", metavar="PATH", default="python3", help="the hosts' Python that has degan; default: python3"
    )
    parser.add_argument(
        "--ssh", metavar="COMMAND", default="ssh", help="the ssh command, such as 'ssh -l me -F my-config'"
    )


def _add_sync(parser: ArgumentParser) -> None:
    parser.add_argument("--sync", action="store_true", help="copy this machine's degan to the hosts; they need PyTorch")


def _add_real_images(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--real-images", action="store_true", help="fetch the hosts' real images, names, logs and local tensors too"
    )


def sweep(parser: ArgumentParser) -> None:
    _add_experiment(parser)
    parser.add_argument(
        "--grid",
        dest="grids",
        metavar="a.b=1,2",
        action="append",
        default=[],
        help="a setting and its values, or a range such as 1..5; repeatable",
    )
    parser.add_argument("--out", metavar="DIR", help="a folder for all runs; default: runs/NAME-sweep")
    parser.add_argument("--at-once", metavar="K", type=int, default=1, help="number of parallel runs; default: 1")
    parser.add_argument(
        "--on", choices=("local", "hosts", "slurm"), default="local", help="where to train; default: local"
    )
    parser.add_argument(
        "--hosts", metavar="a,b,c", help="with --on hosts: one host per worker, or a file that lists them"
    )
    parser.add_argument(
        "--with",
        dest="options",
        metavar="OPTIONS",
        default="",
        help="options for degan hosts or degan slurm, such as '--python /opt/py'",
    )
    parser.add_argument("--resume", action="store_true", help="resume the sweep in DIR; you can add values")
    _add_training_options(parser, dry="list the runs without starting them")


def slurm(parser: ArgumentParser) -> None:
    _add_experiment(parser)
    parser.add_argument("--out", metavar="DIR", help="the run folder, which the nodes share; default: runs/NAME")
    _add_workers(parser)
    parser.add_argument(
        "--sbatch", metavar="OPTIONS", default="", help="sbatch options, such as '--partition=gpu --time=8:00:00'"
    )
    parser.add_argument(
        "--submit",
        dest="is_submitted",
        action="store_true",
        help="submit the job; by default only its script is written",
    )
    parser.add_argument(
        "--wait", dest="is_awaited", action="store_true", help="submit the job, and wait until it leaves the queue"
    )
    parser.add_argument("--resume", action="store_true", help="resubmit the job in DIR, or continue any run there")


def kubernetes(parser: ArgumentParser) -> None:
    _add_experiment(parser)
    parser.add_argument("--image", metavar="IMAGE", required=True, help="a container image with degan")
    parser.add_argument("--out", metavar="FILE", help="a new file; default: NAME.yaml")
    _add_workers(parser)
    _add_container_options(parser, "CLAIM:/PATH", "mount a volume claim; one at /runs keeps the run folders")
    parser.add_argument("--cpus", metavar="N", help="CPUs per worker, as request and limit; default: a request of 1")
    parser.add_argument(
        "--memory", metavar="SIZE", help="memory per worker, as request and limit; default: a request of 2Gi"
    )


def compose(parser: ArgumentParser) -> None:
    _add_experiment(parser)
    parser.add_argument("--out", metavar="DIR", help="a new folder; default: NAME-compose")
    _add_workers(parser)
    _add_container_options(parser, "/DIR:/PATH", "mount a data folder read-only; repeatable")


def grid5000(parser: ArgumentParser) -> None:
    _add_experiment(parser)
    parser.add_argument("--cluster", metavar="NAME", required=True, help="the nodes' cluster, such as paravance")
    parser.add_argument("--out", metavar="FILE", help="a new file; default: NAME-grid5000.py")
    _add_resume(parser)
    _add_workers(parser)
    parser.add_argument(
        "--walltime", metavar="HH:MM:SS", default="02:00:00", help="length of the reservation; default: 02:00:00"
    )
    parser.add_argument(
        "--network", metavar="DELAY,RATE", default="", help="emulate a network, such as 10ms,100mbit; default: none"
    )


def status(parser: ArgumentParser) -> None:
    _add_target(parser)
    parser.add_argument("--watch", dest="is_watched", action="store_true", help="refresh until the run ends")
    experiments(parser)
    parser.add_argument("--json", dest="as_json", action="store_true", help="print everything as JSON")


def stop(parser: ArgumentParser) -> None:
    _add_target(parser)
    experiments(parser, "a submitted experiment of the study; repeatable; default: the running one")


def _add_target(parser: ArgumentParser) -> None:
    parser.add_argument("target", metavar="RUN", help="a run folder, a study file, or an experiment file with URLs")


def experiments(parser: ArgumentParser, text: str = "only this submitted experiment of a study; repeatable") -> None:
    parser.add_argument("--experiment", dest="numbers", metavar="N", type=int, action="append", default=[], help=text)


def dashboard(parser: ArgumentParser) -> None:
    parser.add_argument(
        "roots", metavar="RUN", nargs="*", help="run folders, folders of runs, or a study file; default: runs"
    )
    parser.add_argument(
        "--nodes", metavar="FILE", action="append", default=[], help="follow a run through its Redis nodes; repeatable"
    )
    parser.add_argument(
        "--port", metavar="N", type=int, default=8080, help="port to listen on, 0 for any free one; default: 8080"
    )
    parser.add_argument(
        "--bind", metavar="ADDRESS", default="127.0.0.1", help="address to listen on; every visitor needs the token"
    )


def collect(parser: ArgumentParser) -> None:
    parser.add_argument("runs", metavar="RUN", nargs="+", help="the run folder of a host, finished or not")
    parser.add_argument(
        "--out", metavar="DIR", help="a new folder for the whole run; default: only fetch RUN from its hosts"
    )
    parser.add_argument("--no-checkpoints", action="store_true", help="do not copy checkpoints")
    _add_real_images(parser)


def compare(parser: ArgumentParser) -> None:
    parser.add_argument("runs", metavar="RUN", nargs="+", help="a run folder, finished or not; or one study file")
    experiments(parser)
    parser.add_argument("--out", metavar="FILE", help="the HTML file; default: compare.html")
    parser.add_argument("--markdown", action="store_true", help="print the tables as Markdown (a page only with --out)")
    parser.add_argument(
        "--json", dest="as_json", action="store_true", help="print everything as JSON (a page only with --out)"
    )


def doctor(parser: ArgumentParser) -> None:
    _add_experiment(parser)
    parser.add_argument("--json", dest="is_json", action="store_true", help="print everything as one JSON document")
    parser.add_argument("--out", metavar="DIR", help="the run folder that will be used; default: runs/NAME")
    links(parser)


def links(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--hosts", metavar="a,b,c", default="", help="measure between these hosts over ssh, instead of checking `peers`"
    )
    _add_ssh(parser)
    _add_sync(parser)
    parser.add_argument(
        "--weights", metavar="N", type=int, help="for a script, instead of an experiment: its number of trained weights"
    )
    parser.add_argument("--step-s", metavar="S", type=float, help="with --weights: the seconds of a training step")
    parser.add_argument("--gan", action="store_true", help="with --weights: the script trains a GAN")


def secure(parser: ArgumentParser) -> None:
    parser.add_argument("file", metavar="EXPERIMENT", help="experiment file; its `peers` name the hosts")
    parser.add_argument("--out", metavar="DIR", required=True, help="a new folder for the certificates and keys")
    parser.add_argument(
        "--days", metavar="N", type=int, default=365, help="days until the certificates expire; default: 365"
    )
    parser.add_argument(
        "--hosts",
        metavar="a,b,c",
        default="",
        help="hosts in worker order, instead of those in peers; 'c redis=a' has no Redis",
    )
