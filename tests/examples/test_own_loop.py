"""Each example of an own loop is its plain script with the lines that the manual shows, and trains alike."""

import difflib
import importlib
import itertools
import os
import re
import runpy
import sys
import traceback
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from degan.cli import examples
from degan.storage.runs.lines import read_lines
from tests.support.forks import Fork

ROOT = Path(__file__).resolve().parents[2]
# By example: its variable with a network, that network's name in a checkpoint, and its number of epochs.
LOOPS = {
    "classifier": ("model", "classifier", 20),
    "gan": ("generator", "generator", 100),
    "monai": ("net", "classifier", 10),
    "huggingface": ("model", "classifier", 10),
    "lightning": ("model", "classifier", 20),
    "opacus": ("net", "classifier", 20),
}
LIBRARIES = ("torch._dynamo", "torchvision", "lightning", "opacus", "transformers.trainer")
# From a round of an epoch to one of 5 steps, of which each takes two batches.
BY_STEPS = {
    "lightning": {"max_epochs=3": "max_steps=15, accumulate_grad_batches=2"},
    "huggingface": {"num_train_epochs=3": "max_steps=15, gradient_accumulation_steps=2"},
}


def difference(name: str) -> str:
    plain, script = ((ROOT / "examples" / folder / f"loop_{name}.py").read_text() for folder in ("plain", ""))
    lines = difflib.ndiff(plain.splitlines(), script.splitlines())
    return "".join(f"{line[0]}{line[2:]}\n" for line in lines if line[0] in "+-" and line[2:].strip())


@pytest.mark.parametrize("name", LOOPS)
def test_the_manual_shows_each_changed_line(name):
    common = """\
-from pathlib import Path
+import degan
-root = Path("data/site0")
+root = degan.data_root("data/site0")
"""
    manual = (ROOT / "docs" / "examples.md").read_text()
    assert difference(name).startswith(common) and common in manual
    assert f"```diff\n# loop_{name}.py\n{difference(name).removeprefix(common)}```" in manual


def _start(name: str, words: list[str]) -> int:
    """Fork a worker with these words, or a plain script and its variable; returns the pid."""
    if pid := os.fork():
        return pid
    code = 1
    try:
        sys.stdout = sys.stderr = open(f"{name}.log", "w", buffering=1)  # noqa: SIM115
        if words[0].isdigit():
            code = importlib.import_module("degan.worker.__main__").main(words)
        else:
            save_file(runpy.run_path(words[0], run_name="__main__")[words[1]].state_dict(), f"{name}.safetensors")
            code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _run_each(jobs: list[tuple[str, list[str]]], at_once: int = 1, libraries: tuple[str, ...] = LIBRARIES) -> None:
    """Run the jobs in forks that have the libraries, and write their exit codes."""
    for library in libraries:
        importlib.import_module(library)
    for first in range(0, len(jobs), at_once):
        for name, pid in [(name, _start(name, words)) for name, words in jobs[first : first + at_once]]:
            Path(f"{name}.code").write_text(str(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))


def edit(source: str, target: str, changes: dict[str, str]) -> None:
    text = Path(source).read_text()
    assert all(old in text for old in changes)
    for old, new in changes.items():
        text = text.replace(old, new)
    Path(target).write_text(text)


@pytest.mark.slow
def test_one_worker_that_resumes_ends_as_the_plain_script(tmp_path, monkeypatch, redis_url):
    monkeypatch.chdir(tmp_path)
    assert examples.main(["."]) == 0
    runpy.run_path("loop_data.py")

    def worker(name: str, steps: int, script: str = "") -> list[str]:
        settings = [f"name={name}", f"peers=[{redis_url}]", f"run.steps={steps}", "data.root=data/site2"]
        words = ["0", "--script", script or f"loop_{name}.py", "--out", f"runs/{name}", "--resume", "latest"]
        return [*words, *(word for one in settings for word in ("--set", one))]

    jobs = []
    for name, (variable, _, epochs) in LOOPS.items():
        for file in (Path(f"loop_{name}.py"), Path(f"plain/loop_{name}.py")):
            text = re.sub(rf"(rounds=|range\(|_epochs=){epochs}\b", r"\g<1>3", file.read_text())
            file.write_text(text.replace("site0", "site2"))
        jobs += [(f"{name}-plain", [f"plain/loop_{name}.py", variable]), (f"{name}-first", worker(name, 1))]
        jobs += [(name, worker(name, 3))]
    for name, changes in BY_STEPS.items():
        edit(f"plain/loop_{name}.py", f"plain/steps_{name}.py", changes)
        edit(f"loop_{name}.py", f"steps_{name}.py", changes | {"_callback(labels": "_callback(steps=5, labels"})
        jobs += [(f"steps-{name}-plain", [f"plain/steps_{name}.py", "model"])]
        jobs += [(f"steps-{name}", worker(f"steps-{name}", 3, f"steps_{name}.py"))]
        jobs += [
            (f"{name}-finished", worker(name, 3)),
            (f"{name}-short", worker(f"{name}-short", 4, f"loop_{name}.py")),
        ]
    assert Fork(_run_each, jobs).join(590) == 0

    def log(name: str) -> str:
        return Path(f"{name}.log").read_text()

    for name, _ in jobs:
        assert Path(f"{name}.code").read_text() == ("2" if name.endswith("-short") else "0"), log(name)
    for name in [*LOOPS.keys() - {"opacus"}, *(f"steps-{name}" for name in BY_STEPS)]:
        network = LOOPS[name.removeprefix("steps-")][1]
        found = load_file(f"runs/{name}/w0/checkpoints/000003/model.safetensors")
        for key, tensor in load_file(f"{name}-plain.safetensors").items():
            assert torch.equal(found[f"{network}.{key}"], tensor), (name, key)

    epsilons = [re.findall(r"epsilon (\S+)", log(name)) for name in ("opacus-first", "opacus", "opacus-plain")]
    assert epsilons[0] < epsilons[1] == epsilons[2]
    for name in BY_STEPS:
        assert "the run has 4 rounds, but the Trainer stops after 3 epochs" in log(f"{name}-short")
    metrics = {"monai": "dice"} | dict.fromkeys(["classifier", *BY_STEPS], "accuracy")
    for name, metric in metrics.items():
        (printed,) = re.findall(r"test \w+ (\d\.\d+)", log(f"{name}-plain"))
        tests = [line for line in read_lines(Path(f"runs/{name}/metrics.jsonl")) if line["metric"] == metric]
        assert {f"{line['value']:.3f}" for line in tests if line["step"] == 3} == {printed}, name


@pytest.mark.slow
def test_the_trainers_of_two_sites_learn_the_digits_that_each_has_never_seen(tmp_path, monkeypatch, redis_url):
    """Each site lacks three other digits of the ten, so that alone it stays near an accuracy of 0.7 at best."""
    monkeypatch.chdir(tmp_path)
    assert examples.main(["."]) == 0
    runpy.run_path("loop_data.py")

    jobs = []
    for name, site in itertools.product(BY_STEPS, (0, 1)):
        settings = [f"name=two-{name}", f"peers=[{redis_url}, {redis_url}]", f"data.root=data/site{site}"]
        settings += [f"run.steps={LOOPS[name][2]}", "connect_timeout_s=300"]
        words = [str(site), "--script", f"loop_{name}.py", "--out", f"runs/{name}"]
        jobs.append((f"{name}{site}", [*words, *(word for one in settings for word in ("--set", one))]))
    assert Fork(_run_each, jobs, 2, ("lightning", "transformers.trainer")).join(590) == 0

    for name, _ in jobs:
        log = Path(f"{name}.log").read_text()
        assert Path(f"{name}.code").read_text() == "0", log
        assert float(re.findall(r"test accuracy (\d\.\d+)", log)[-1]) > 0.8, log
    for name in BY_STEPS:
        files = [f"runs/{name}/w{site}/checkpoints/{LOOPS[name][2]:06d}/model.safetensors" for site in (0, 1)]
        torch.testing.assert_close(*map(load_file, files), rtol=0, atol=0)


@pytest.mark.slow
def test_three_workers_fine_tune_a_language_model_by_the_clock(tmp_path, monkeypatch, redis_url):
    import transformers
    from tokenizers.pre_tokenizers import ByteLevel

    monkeypatch.chdir(tmp_path)
    assert examples.main(["."]) == 0
    torch.manual_seed(0)
    vocabulary = {token: number for number, token in enumerate([*sorted(ByteLevel.alphabet()), "<|endoftext|>"])}
    transformers.GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained("tiny")
    shape = transformers.GPT2Config(vocab_size=257, n_positions=64, n_embd=32, n_layer=2, n_head=2)
    transformers.GPT2LMHeadModel(shape).save_pretrained("tiny")

    settings = ["name=tuned", f"peers=[{', '.join([redis_url] * 3)}]", "connect_timeout_s=300", "bus.lease_s=60"]
    settings += ["mode.name=streaming_diloco", "run.steps=12", "mode.local_time_s=0.1"]
    words = ["--script", "streaming_gpt2.py", "--out", "run", *(word for one in settings for word in ("--set", one))]
    jobs = [(f"w{one}", [str(one), *words, "--", "--model", str(tmp_path / "tiny")]) for one in range(3)]
    assert Fork(_run_each, jobs, 3, ("transformers.models.gpt2.modeling_gpt2",)).join(590) == 0

    for name, _ in jobs:
        log = Path(f"{name}.log").read_text()
        assert Path(f"{name}.code").read_text() == "0", log
        before, after = map(float, re.findall(r"held-out loss \w+: (\S+)", log))
        assert after < before - 0.02, log
    first, *others = (load_file(f"run/{name}/checkpoints/000012/model.safetensors") for name, _ in jobs)
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)
