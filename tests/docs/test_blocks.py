"""Every code block of the manual works as pasted: page by page, in an empty folder, with the installed wheel.

| block | is |
| --- | --- |
| `python`, `yaml` or `csv` whose first line is `# NAME.SUFFIX` | saved under that name; loaded if no command names it |
| another `python` block | run as a script |
| another `yaml` block | loaded over a small experiment |
| `sh` | run, with the fewer steps of `shortened/sitecustomize.py` |
| `sh` that begins with `# On ...`, `# In a clone` or `# Needs ...` | expanded by bash, and checked by `parse_only.py` |
| `text` | not run |

`pytest -rP` shows the time of each block.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import yaml
from PIL import Image

import degan.settings
from degan.errors import UsageError
from tests.support import pretrained, secured
from tests.support.wheels import CHECKOUT_PATH, ROOT, STARTUP, clean

BENCHMARK_PAGES = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("benchmarks/**/README.md"))
OUTSIDE = ("README.md", "CONTRIBUTING.md", "CHANGELOG.md", *BENCHMARK_PAGES, "deploy/README.md")
PAGES = [*OUTSIDE, *sorted(str(path.relative_to(ROOT)) for path in (ROOT / "docs").rglob("*.md"))]
# These pages train with commands that CI runs elsewhere. It still checks that their commands and settings exist.
AT_RELEASE = (
    *BENCHMARK_PAGES,
    "docs/data.md",
    "docs/evaluation.md",
    "docs/examples.md",
    "docs/gans.md",
    "docs/gossip-privacy.md",
    "docs/modes/cellular.md",
    "docs/modes/gossip.md",
    "docs/monitoring.md",
    "docs/own-algorithm.md",
    "docs/own-code.md",
    "docs/own-loop.md",
    "docs/predict.md",
    "docs/projecting.md",
    "docs/results.md",
    "docs/resuming.md",
)
FENCED = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
ELSEWHERE = re.compile(r"# (On |In a clone|Needs )")
# With an empty PATH, bash expands each command and hands it to this function, which only writes it down.
RECORDER = 'PATH=/nowhere; command_not_found_handle() { printf "%s\\0" "$@" >&3; echo >&3; }; exec 3>&1 >&2\n'
BASH = shutil.which("bash")
TIMEOUT_S = 900


class Block(NamedTuple):
    line: int
    language: str
    text: str

    @property
    def file(self) -> str | None:
        named = re.match(r"# ([\w-]+\.(?:py|yaml|csv))\n", self.text)
        return named[1] if named and self.language not in ("sh", "diff") else None

    @property
    def is_elsewhere(self) -> bool:
        return self.language == "sh" and bool(ELSEWHERE.match(self.text))


def blocks_of(markdown: str) -> list[Block]:
    """The fenced blocks of a page, with the files that they include."""
    blocks = []
    for found in FENCED.finditer(markdown):
        text = re.sub(rf"(?m)^{found[1]}", "", found[3])
        text = re.sub(r"--8<--\n(.*)\n--8<--\n", lambda name: (ROOT / name[1]).read_text(encoding="utf-8"), text)
        blocks.append(Block(markdown.count("\n", 0, found.start()) + 1, found[2], text))
    return blocks


def read(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


class Reader:
    """A user with an empty folder, a folder `~/images`, and no internet."""

    def __init__(self, commands: Path, home: Path) -> None:
        self.folder = home / "empty"
        self.folder.mkdir()
        self.elsewhere: list[list[str]] = []
        self.unused: set[str] = set()
        self.environment = clean(
            HOME=str(home),
            PATH=f"{commands}{os.pathsep}{os.environ['PATH']}",
            PYTHONPATH=f"{Path(__file__).with_name('shortened')}{os.pathsep}{STARTUP}",
            DEGAN_CACHE=str(home / "cache"),
            HF_HOME=str(home / "hub"),
            HF_HUB_OFFLINE="1",
        )

        random = np.random.default_rng(0)
        for channel, name in enumerate(("cats", "dogs")):
            (home / "images" / name).mkdir(parents=True)
            for number in range(80):
                pixels = random.integers(0, 128, (40, 40, 3), dtype=np.uint8)
                pixels[..., channel] += 127
                Image.fromarray(pixels).save(home / "images" / name / f"{number}.jpg")

    def paste(self, block: Block) -> None:
        if block.language == "sh":
            self.unused -= {Path(word).name for word in block.text.split()}

        if block.file:
            (self.folder / block.file).write_text(block.text, encoding="utf-8")
            self.unused.add(block.file)
        elif block.is_elsewhere:
            recorded = self.run(BASH, "-ec", RECORDER + block.text, errors=subprocess.DEVNULL)
            assert recorded, "the block has no command"
            self.elsewhere += [line.split("\0")[:-1] for line in recorded.splitlines()]
        elif block.language == "sh":
            self.run(BASH, "-e", "-o", "pipefail", "-c", block.text)
        elif block.language == "python":
            (self.folder / "script.py").write_text(block.text, encoding="utf-8")
            self.run("python", "script.py")
        elif block.language == "yaml":
            fragment = yaml.safe_load(block.text)
            gan = {} if "classifier" in fragment else {"model": {"name": "mlp"}}
            degan.settings.build({"name": "any", "peers": 4, "data": {"name": "digits"}} | gan | fragment)

    def finish(self) -> None:
        """Check the commands for other machines, and load the saved files that no command has named."""
        for name in sorted(self.unused):
            if name.endswith(".py"):
                self.run("python", "-c", f"import runpy; runpy.run_path({name!r})")
            elif name.endswith(".yaml"):
                degan.settings.load(self.folder / name)
        if self.elsewhere:
            done = subprocess.run(
                [sys.executable, "-m", "tests.docs.parse_only"],
                input=json.dumps(self.elsewhere),
                cwd=self.folder,
                env=self.environment | {"PYTHONPATH": CHECKOUT_PATH},
                capture_output=True,
                text=True,
            )
            assert done.returncode == 0, done.stdout + done.stderr

    def run(self, *words: str, errors: int = subprocess.STDOUT) -> str:
        """The output of a command that succeeds. Whatever it leaves in the background is ended."""
        with tempfile.TemporaryFile("w+", encoding="utf-8") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": errors}
            process = subprocess.Popen(words, cwd=self.folder, env=self.environment, start_new_session=True, **streams)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(TIMEOUT_S)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            code = process.wait()
            output.seek(0)
            said = output.read()
        assert code == 0, f"exit code {code} of\n{words[-1]}\n{said[-4000:]}"
        return said


def check_ports_are_free(markdown: str) -> None:
    """A block must never reach a server that it has not started."""
    for block in blocks_of(markdown):
        for port in re.findall(r"rediss?://localhost:(\d+)", block.text):
            socket.create_server(("127.0.0.1", int(port))).close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=[pytest.mark.release] if page in AT_RELEASE else [])
        for page in PAGES
        if {one.language for one in blocks_of(read(page))} - {"text"}
    ],
)
def test_the_blocks_of_a_page_work_as_pasted(page, installed, tmp_path):
    reader, skipped = Reader(installed, tmp_path), []
    check_ports_are_free(read(page))
    if page in ("README.md", "docs/clusters.md", "docs/hosts.md"):
        # These pages link to the script instead of repeating it.
        (script,) = (block for block in blocks_of(read("docs/own-loop.md")) if block.file == "train.py")
        (reader.folder / "train.py").write_text(script.text, encoding="utf-8")
    if page == "README.md":
        # Random weights stand in for those that its blocks download.
        pretrained.random_resnet(tmp_path / "cache", below="layer5")
        (weights,) = (tmp_path / "cache" / "weights").iterdir()
        weights.rename(weights.with_name("timm--resnet18.a1_in1k.safetensors"))
    for block in blocks_of(read(page)):
        if "degan relay" in block.text and not block.is_elsewhere and not secured.tls_server():
            skipped.append(block.line)
            continue
        began_s = time.monotonic()
        print(f"{page}:{block.line} {block.language}", end=" ")
        reader.paste(block)
        print(f"{time.monotonic() - began_s:.0f} s")
    reader.finish()
    if skipped:
        pytest.skip(f"all blocks work but those in lines {skipped}, which need redis-server >= 7 with TLS on PATH")


@pytest.mark.parametrize("page", PAGES)
def test_no_block_escapes_the_test(page):
    blocks = blocks_of(read(page))
    # tests/examples/test_own_loop.py compares the differences with the scripts, and runs these.
    compared = {"diff"} if page == "docs/examples.md" else set()
    assert {block.language for block in blocks} <= {"sh", "python", "yaml", "csv", "text"} | compared
    prose = FENCED.sub("block", read(page))
    assert "```" not in prose and not re.search(r"\n\n {4,}\S", prose), "a block is indented, or its fence is open"
    for block in blocks:
        is_command = re.search(r"(?m)^(\S*\$ +)?(degan [a-z]+ |python |pip |make )", block.text)
        assert not (block.language == "text" and is_command), f"line {block.line}: commands belong in an sh block"


@pytest.mark.parametrize("page", PAGES)
def test_commands_have_one_spelling(page):
    if page not in ("docs/commands.md", "docs/upgrading.md", "CHANGELOG.md"):
        with_includes = read(page) + "".join(block.text for block in blocks_of(read(page)))
        assert not re.findall(r"python -m (?:launch|degan(?!\.worker))\b.*", with_includes)


@pytest.mark.parametrize("page", PAGES)
def test_the_urls_of_a_page_have_the_password_of_its_redis(page):
    code = "".join(block.text for block in blocks_of(read(page)))
    for password in re.findall(r"--requirepass (\S+)", code):
        assert set(re.findall(r"redis://(?::(\w+)@)?", code)) == {password}


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize(
    "markdown",
    [
        "```sh\ndegan status nowhere\ndegan --version\n```",
        "```python\nclass Mine(OnGraph): ...\n```",
        "```python\n# mine.py\nclass Mine(OnGraph): ...\n```",
        "```yaml\nmode: {name: gossip, no_such_key: 1}\n```",
        "```sh\n# On each host\ndegan local smoke --no-such-option\n```",
        "```sh\n# On each host\ndegan local smoke --set mode.no_such_key=1\n```",
        "```sh\n# Needs images\ndegan new --root images --set model.width=16\n```",
        "```sh\n# In a clone\npython benchmarks/no_such_file.py\n```",
    ],
)
def test_a_wrong_block_fails(markdown, installed, tmp_path):
    reader = Reader(installed, tmp_path)
    (block,) = blocks_of(markdown)
    with pytest.raises((AssertionError, UsageError)):
        reader.paste(block)
        reader.finish()
