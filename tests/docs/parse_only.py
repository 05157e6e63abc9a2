"""Checks command lines that cannot run here, and runs none of them. Standard input has a JSON list of them.

A command of degan and a script of the repository must pass their real parsers, and an experiment must load.
"""

import argparse
import configparser
import json
import re
import runpy
import sys
from pathlib import Path
from unittest import mock

import degan.settings
from degan.settings import code_option
from degan.settings.script import check_steps
from launch import commands, new

ROOT = Path(__file__).resolve().parents[2]
# These commands take an experiment, which must then load with their --set and --code.
WITH_EXPERIMENT = ("local", "worker", "hosts", "slurm", "sweep", "doctor", "relay", "invite")
OTHER_PROGRAMS = ("redis-server", "docker", "chmod", "sed", "bash", "ssh", "scp", "apt-get", "git", "kubectl", "cat")


class ParsedError(BaseException):
    """Ends a program as soon as it has parsed its arguments."""


def parsed(program) -> argparse.Namespace:
    parse = argparse.ArgumentParser.parse_args

    def parse_and_end(*words, **named):
        raise ParsedError(parse(*words, **named))

    with mock.patch.object(argparse.ArgumentParser, "parse_args", parse_and_end):
        try:
            program()
        except ParsedError as end:
            return end.args[0]
    raise AssertionError("the command ended before it parsed its arguments")


def check_degan(words: list[str], follows_new: bool = False) -> None:
    given = vars(parsed(lambda: commands.main(words)))
    if words[0] == "new":
        new.parse_data_overrides(given["overrides"])
    if words[0] in WITH_EXPERIMENT:
        default = None if code_option.is_script(given.get("code")) else "experiment.yaml"
        file = given.get("file") or given.get("config") or default
        is_unwritten = follows_new and file == "experiment.yaml"
        if given.get("resume") and str(file).startswith("runs/") and not Path(file).exists():
            # That run is on another machine, so its overrides are tried on a small experiment.
            degan.settings.load(default and "smoke", given["overrides"], code=given.get("code"))
        elif not (is_unwritten or (words[0] == "relay" and Path(file).suffix == "")):
            overrides = given.get("overrides") or given.get("set") or []
            settings = degan.settings.load(file, overrides, code=given.get("code"))
            if words[0] == "hosts":
                check_steps(settings)


def check_script(path: Path, words: list[str]) -> None:
    source = path.read_text(encoding="utf-8")
    compile(source, str(path), "exec")
    # A plot needs the extra `bench`, which the tests do without.
    if "parse_args(" not in source or "import matplotlib" in source:
        assert all(word in source for word in words if word.startswith("--")), "no such option"
    elif words:
        with (
            mock.patch.object(sys, "argv", [str(path), *words]),
            mock.patch.object(sys, "path", [*sys.path, str(path.parent)]),
        ):
            parsed(lambda: runpy.run_path(str(path), run_name="__main__"))


def check(line: list[str], follows_new: bool = False) -> None:
    """Check one command. After a `degan new` that was only parsed, there is no experiment.yaml to load."""
    match line:
        case ["degan", *words]:
            check_degan(words, follows_new)
        case ["torchrun", *words]:
            from torch.distributed.run import parse_args

            given = parse_args(words)
            check(["python", *["-m"] * given.module, given.training_script, *given.training_script_args])
        case ["srun", *words]:
            check(words[words.index("python") :])
        case ["python", "-m", "degan.worker", *words]:
            check_degan(["worker", *words])
        case ["python", "-m", module, *words]:
            path = ROOT / module.replace(".", "/")
            check_script(path / "__main__.py" if path.is_dir() else path.with_suffix(".py"), words)
        case ["python", script, *words]:
            check_script(Path(script) if Path(script).exists() else ROOT / script, words)
        case ["make", target, *_]:
            assert re.search(rf"^{target}:", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)
        case ["pip", "install", *words]:
            setup = configparser.ConfigParser()
            setup.read(ROOT / "setup.cfg", encoding="utf-8")
            extras = {extra for listed in re.findall(r"\[(.*?)\]", " ".join(words)) for extra in listed.split(",")}
            assert extras <= set(setup["options.extras_require"]), "no such extra"
        case [program, *_]:
            assert program in OTHER_PROGRAMS, "unknown program"


if __name__ == "__main__":
    lines = json.load(sys.stdin)
    for index, line in enumerate(lines):
        print(*line, flush=True)
        check(line, follows_new=any(earlier[:2] == ["degan", "new"] for earlier in lines[:index]))
