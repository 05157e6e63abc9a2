"""Runs with `privacy.epsilon`: what leaves, what the ledger remembers, and that their models are ordinary ones."""

import json
import re
import shutil
import tempfile
from collections import defaultdict
from pathlib import Path

import msgspec
import numpy as np
import pytest
import safetensors.torch
import torch
import yaml

import degan
import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.cli import export, generate, record
from degan.core.runtime import connect
from degan.core.runtime.gate import Gate
from degan.core.runtime.rounds.leader import Leader
from degan.datasets import dataset
from degan.errors import SettingsError
from degan.features.privacy import command as privacy
from degan.features.privacy import noisy_sum, protection
from degan.features.privacy.classifier_recipe import ClassifierRecipe
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.generator_recipe import SHARES
from degan.features.privacy.outgoing import describe_unnoised
from degan.features.privacy.private_rounds import SUMS, PrivateRounds
from degan.features.privacy.site import PrivateSite
from degan.features.study.disclosure import approver_page
from degan.features.study.records.sites import FILE as STUDY_FILE
from degan.features.study.records.sites import SiteRecord, Study
from degan.metrics import utility
from degan.settings.loading import for_sites
from degan.settings.private_defaults import ROUNDS
from degan.storage.runs import contributors
from tests.support.pictures import make, save
from tests.support.pretrained import RANDOM, random_resnet

CLASSIFIER = {"classifier": {"name": "private", "features": RANDOM, "image_size": 16}}
GENERATOR = {"model": {"name": "private", "features": RANDOM, "refine_steps": 1}}
SMALL_RANGE = {"epsilon": 3, "secure_sum": 3, "colluders": 1, "value_range": 10}
WRITES = (
    "publish",
    "send",
    "post",
    "put_state",
    "set_status",
    "acquire_lease",
    "renew_lease",
    "put_finish_mark",
    "put_report",
)


@pytest.fixture(autouse=True)
def ledger(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DEGAN_LEDGER", str(tmp_path / "ledger"))
    monkeypatch.setattr(utility, "STEPS", 5)
    return tmp_path / "ledger"


@pytest.fixture
def sites(tmp_path):
    """Two folders of dark and of bright images; no site has the third class."""
    random_resnet(tmp_path / "cache", below="layer4")
    # With its random running means few units of that network would react to an image.
    (path,) = (tmp_path / "cache/weights").iterdir()
    tensors = safetensors.torch.load(path.read_bytes())
    safetensors.torch.save_file({name: one * ("running_mean" not in name) for name, one in tensors.items()}, path)
    random = np.random.default_rng(0)
    for number in range(120):
        name, level = ("dark", 40) if number % 3 else ("light", 200)
        values = random.integers(level - 30, level + 30, (16, 16), dtype=np.uint8)
        save(tmp_path / f"site{number % 2}/{name}/{number}.png", values)
    return [tmp_path / "site0", tmp_path / "site1"]


def experiment(roots=("a", "b"), network=CLASSIFIER, **privacy):
    data = {"name": "folder", "root": list(map(str, roots)), "split": {"kind": "own"}, "channels": 1}
    data["classes"] = ["dark", "light", "absent"]
    blocks = {"privacy": {"epsilon": 3, "tick_s": 0} | privacy, "run": {"record": True, "evaluate_every": 0}}
    return {"name": "cells", "peers": len(roots), "data": data} | network | blocks


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"classifier": {"name": "cnn"}}, "classifier.name: cnn"),
        ({"classifier": {"name": "pretrained"}}, "classifier.name: pretrained"),
        ({"mode": {"name": "gossip"}}, "mode.name: gossip"),
        ({"mode": {"name": "fedavg"}}, "mode.name: fedavg"),
        ({"mode": {"weighting": "size"}}, "mode.weighting"),
        ({"optimiser": {"lr": 0.1}}, "optimiser.lr"),
        ({"init_from": "runs/other"}, "init_from"),
        ({"run": {"keep_best": True}}, "run.keep_best"),
        ({"run": {"steps": 60}}, "run.steps"),
        ({"data": {"name": "folder", "channels": 1}}, "data.classes"),
        ({"data": {"name": "own"}}, "data.name: own"),
        ({"data": {"name": "digits", "split": {"kind": "all"}}}, "data.split.kind"),
        ({"data": {"name": "digits", "validation": 0.2}}, "data.validation"),
        ({"data": {"name": "digits"}, "bus": {"begin_with": 2}}, "bus.begin_with"),
        ({"bus": {"begin_with": 1}}, "bus.begin_with"),
        ({"privacy": {}}, "needs privacy.epsilon"),
        ({"privacy": {"budget": 3}}, "privacy.budget"),
        ({"privacy": {"epsilon": 3, "colluders": 1}}, "privacy.colluders"),
        ({"peers": 3, "data": {"name": "digits"}, "privacy": SMALL_RANGE}, "privacy.value_range"),
    ],
)
def test_what_cannot_be_accounted_for_is_refused_by_name(change, named):
    with pytest.raises(SettingsError, match=named):
        degan.settings.build(experiment() | change)


def test_a_site_is_told_the_few_kinds_that_leave_and_keeps_its_own_budget():
    settings = degan.settings.build(experiment(budget=8))
    assert for_sites(settings).privacy.budget is None
    assert not describe_unnoised(settings)
    assert {kind.names[0] for kind in outgoing_of(settings).kinds} == {
        *("result", "model", "final", "progress", "hello", "lease", "round_start", "goodbye", "notice", "connection"),
        "decline",
    }
    page = approver_page(outgoing_of(settings))
    assert page.count("\n|") == 13
    for words in ("epsilon 3 and delta 1e-05", "21%", "cohorts", "class that one site holds", "No cryptographer"):
        assert words in page


@pytest.mark.slow
def test_no_patient_moves_another_one_between_training_and_test(tmp_path):
    paths, trained = [f"{'dark' if number % 2 else 'light'}/{number}.png" for number in range(40)], []
    for count in range(20, 41, 4):
        settings = degan.settings.build(experiment([make(tmp_path / str(count), *paths[:count])])).at_site(0)
        trained.append({one.file.path for one in dataset(settings.data).read("train").records})
    assert all(len(before - after) == 0 for before, after in zip(trained, trained[1:], strict=False))
    assert trained[-1] & set(paths[:20]) == trained[0] and 30 < len(trained[-1]) < 40


def captured(settings, out, monkeypatch):
    """By worker and method, all that has passed the gates."""
    found, begin = defaultdict(set), Gate.__init__

    def plain(value):
        if isinstance(value, msgspec.Struct):
            # These follow the clock.
            return repr(msgspec.structs.replace(value, beat=0, heard=[], step=0, phase="", seen={}, common=[], term=0))
        if isinstance(value, dict):
            return repr({name: bytes(one) for name, one in value.items()})
        return "" if callable(value) else value

    def tapped(bus, name, write):
        def tap(*arguments):
            arguments = [[(a, bytes(b)) for a, b in one] if hasattr(one, "__next__") else one for one in arguments]
            if name == "set_status":
                news = json.loads(arguments[0])
                assert not news["metrics"] and news["stats"].keys() <= {*outgoing_progress}
            else:
                found[bus.worker, name].add(repr([plain(one) for one in arguments]))
            return write(*arguments)

        return tap

    def tapping(gate, bus, *arguments, **options):
        for name in WRITES:
            setattr(bus, name, tapped(bus, name, getattr(bus, name)))
        begin(gate, bus, *arguments, **options)

    outgoing_progress = "step", "sent_bytes", "received_bytes", "live_peers", "retries"
    with monkeypatch.context() as patch:
        patch.setattr(Gate, "__init__", tapping)
        patch.setattr(connect, "_new_incarnation", lambda settings: "0" * 12)
        degan.train(settings, out=out, processes=False)
    return found


def handed_out(run, out):
    """By name, the files that a site makes of a run for others."""
    out.mkdir()
    assert export.main([str(run), "--worker", "1", "--out", str(out / "model.safetensors")]) == 0
    with safetensors.safe_open(out / "model.safetensors", "np") as file:
        model = file.metadata(), {name: file.get_tensor(name).tobytes() for name in file.keys()}  # noqa: SIM118
    (out / "model.safetensors").unlink()
    if json.loads(model[0]["degan"])["kind"] == "generator":
        assert generate.main([str(run), "--worker", "1", "--dataset", "--count", "6", "--out", str(out / "set")]) == 0
    return {"model": model} | {path.relative_to(out): path.read_bytes() for path in out.rglob("*.*")}


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("network", [CLASSIFIER, GENERATOR], ids=["classifier", "generator"])
def test_without_the_sums_nothing_tells_whether_a_patient_took_part(sites, tmp_path, monkeypatch, network):
    real = noisy_sum.clipped_sum
    monkeypatch.setattr(noisy_sum, "clipped_sum", lambda term, weights: np.zeros_like(real(term, weights)))
    monkeypatch.setattr(noisy_sum, "secret_normal", lambda size: np.random.default_rng(size).normal(size=size))
    monkeypatch.setitem(ROUNDS, "classifier", 4)
    settings = experiment(sites, network, budget=9)
    settings["data"] |= {"window": [0, 4095]}
    settings["run"]["checkpoint_every"] = 0
    without = captured(settings, tmp_path / "without", monkeypatch)
    without |= handed_out(tmp_path / "without", tmp_path / "files without")
    # The only images of a class, with colour, 16 bits and another size.
    save(sites[1] / "absent/700_a.png", np.full((50, 70, 3), (255, 0, 9), np.uint8))
    save(sites[1] / "absent/700_b.png", np.arange(256, dtype=np.uint16).reshape(16, 16) * 99)
    with_one = captured(settings, tmp_path / "with", monkeypatch)
    with_one |= handed_out(tmp_path / "with", tmp_path / "files with")

    counts = json.loads((tmp_path / "with/w1/data.json").read_text())
    assert (counts["train"][2], counts["test"][2]) == (1, 1)
    assert {(0, "post"), (1, "send"), (1, "put_state"), (1, "renew_lease"), "model"} <= without.keys()
    assert [key for key in {*without, *with_one} if without.get(key) != with_one.get(key)] == []


@pytest.mark.costly
def test_an_empty_budget_stops_a_run_which_continues_once_it_is_raised(sites, ledger, tmp_path, monkeypatch, capsys):
    release, mu = PrivateSite.release, mu_of(3, 1e-5)

    def after_a_lost_answer(site, stage, state):
        if stage == 1:
            release(site, stage, state)
            site._answers.paid.clear()
        return release(site, stage, state)

    with monkeypatch.context() as patch, pytest.raises(degan.RunError, match=r"privacy\.budget=3\.\d+") as raised:
        patch.setattr(PrivateSite, "release", after_a_lost_answer)
        degan.train(experiment(sites[:1], GENERATOR), out=tmp_path / "run", processes=False)
    repeated, last = SHARES["radius"] + SHARES["feature means"], SHARES["moments"]
    (account,) = ledger.glob("*.json")
    assert json.loads(account.read_text())["0"] == pytest.approx((1 + repeated - last) * mu**2)
    assert generate.main([str(tmp_path / "run"), "--out", str(tmp_path / "grid.png")]) == 2
    assert "incomplete" in capsys.readouterr().err

    budget = float(re.search(r"privacy\.budget=([\d.]+\d)", str(raised.value))[1])
    degan.train(experiment(sites[:1], GENERATOR, budget=budget), out=tmp_path / "run", processes=False, resume=True)
    assert json.loads(account.read_text())["0"] == pytest.approx((1 + repeated) * mu**2)
    assert generate.main([str(tmp_path / "run"), "--out", str(tmp_path / "grid.png")]) == 0


@pytest.mark.costly
@pytest.mark.parametrize("privacy", [{}, {"secure_sum": "all", "colluders": 1}], ids=["full noise", "shared noise"])
def test_a_run_that_loses_its_checkpoints_repeats_its_questions_for_free(sites, ledger, tmp_path, monkeypatch, privacy):
    """In the second start the leader's arithmetic differs, as on another machine."""
    monkeypatch.setitem(ROUNDS, "classifier", 4)
    answer, take, seen = PrivateRounds.answer, ClassifierRecipe.take, defaultdict(list)

    def answering(self, asked):
        given = answer(self, asked)
        seen[self.worker, self.t].append([vector.tobytes() for vector in (*asked.values(), given[SUMS])])
        return given

    monkeypatch.setattr(PrivateRounds, "answer", answering)
    settings = experiment([*sites, make(tmp_path / "site2", "dark/a.png", "dark/b.png", size=16)], **privacy)
    settings["run"] |= {"steps": 4, "checkpoint_every": 0}
    degan.train(settings, out=tmp_path / "run", processes=False)
    for folder in (tmp_path / "run").glob("w*/checkpoints"):
        shutil.rmtree(folder)
    monkeypatch.setattr(
        ClassifierRecipe, "take", lambda *given: {name: one * (1 + 1e-6) for name, one in take(*given).items()}
    )
    degan.train(settings, out=tmp_path / "run", processes=False, resume=True)

    assert len(seen) == 12 and all(first == second for first, second in seen.values())
    assert [json.loads(path.read_text())["0"] for path in ledger.glob("*.json")] == pytest.approx(
        [mu_of(3, 1e-5) ** 2] * 3
    )


@pytest.mark.costly
def test_a_site_that_misses_the_first_stage_adds_nothing_and_is_not_charged(sites, ledger, tmp_path, monkeypatch):
    monkeypatch.setattr(noisy_sum, "secret_normal", lambda size: np.random.default_rng(size).normal(size=size))
    monkeypatch.setitem(ROUNDS, "classifier", 4)
    choose = Leader._choose
    monkeypatch.setattr(Leader, "_choose", lambda self, live: choose(self, live[: 2 if self._state.step == 1 else 3]))
    late, weights = make(tmp_path / "site2", "dark/a.png", "dark/b.png", "light/c.png", size=16), []
    for name, roots, more in (("two", sites, {}), ("three", [*sites, late], {"bus": {"begin_with": 2}})):
        settings = experiment(roots, budget=9) | more
        settings["run"] |= {"steps": 4, "checkpoint_every": 0}
        run = degan.train(settings, out=tmp_path / name, processes=False)
        weights.append(run.network(len(roots) - 1).state_dict())

    torch.testing.assert_close(*weights, rtol=1e-4, atol=1e-5)
    assert len(list(ledger.glob("*.json"))) == 2 and contributors.read(run.folder / "w2") == ("0", "1")
    assert "from the data of 0, 1, without 2" in (run.folder / "report.html").read_text()

    # A site's card counts by its own record, and the organiser's by what the sites report.
    assert export.main([str(run.folder), "--out", str(tmp_path / "site.safetensors")]) == 0
    for record_file in run.folder.glob(f"w*/{contributors.FILE}"):
        record_file.unlink()
    records = [SiteRecord(one, str(one), "finished", 4, contributors=("0", "1")) for one in range(3)]
    (run.folder / STUDY_FILE).write_bytes(msgspec.json.encode(Study(records)))
    assert export.main([str(run.folder), "--out", str(tmp_path / "study.safetensors")]) == 0
    assert all("2 of 3 sites" in (tmp_path / f"{name}.safetensors.md").read_text() for name in ("site", "study"))


@pytest.mark.costly
def test_a_private_classifier_is_an_ordinary_one_and_its_data_stays_charged(sites, ledger, tmp_path, capsys):
    settings = experiment(sites, epsilon=1000)
    settings["run"]["checkpoint_every"] = 0
    run = degan.train(settings, out=tmp_path / "run", processes=False)
    images = torch.tensor([-0.69, 0.57])[:, None, None, None] + 0.2 * torch.arange(256.0).square().sin().view(16, 16)
    assert run.network(1)(images).argmax(dim=1).tolist() == [0, 1]
    assert export.main([str(run.folder), "--out", str(tmp_path / "model.safetensors")]) == 0
    assert degan.load(tmp_path / "model.safetensors")(images).argmax(dim=1).tolist() == [0, 1]
    card = (tmp_path / "model.safetensors.md").read_text()
    assert "## Figures\n\nNone, because" in card and "more than 8 bits" not in card
    charges = [json.loads(path.read_text())["0"] for path in ledger.glob("*.json")]
    assert charges == pytest.approx([mu_of(1000, 1e-5) ** 2] * 2)

    capsys.readouterr()
    assert record.main([str(run.folder)]) == privacy.main([str(run.folder)]) == 0
    assert capsys.readouterr().out.count(protection.NOT_REVIEWED) == 2

    # Another recipe, size, name and run folder, on a copy with a further image.
    copy = shutil.copytree(sites[0], tmp_path / "copy")
    make(copy, "dark/new.png", size=16)
    with pytest.raises(degan.RunError, match=r"(?s)privacy\.budget.*1000\.00 has been spent"):
        degan.train(
            experiment([copy], GENERATOR, epsilon=1000) | {"name": "other"}, out=tmp_path / "2", processes=False
        )


@pytest.mark.costly
def test_a_private_dataset_has_a_guarantee_which_a_gan_on_it_alone_inherits(sites, tmp_path, capsys):
    run = degan.train(experiment(sites[:1], GENERATOR, epsilon=200), out=tmp_path / "run", processes=False)
    words = [str(run.folder), "--dataset", "--count", "30", "--out"]
    assert generate.main([*words, str(tmp_path / "set"), "--drop-copies"]) == 2
    shutil.rmtree(sites[0])
    assert generate.main([*words, str(tmp_path / "set")]) == 0
    card = (tmp_path / "set/README.md").read_text()
    assert "epsilon 200 and delta 1e-05" in card and "## Utility" not in card and "not available" not in card

    assert generate.main([str(run.folder), "--count", "60", "--out", str(tmp_path / "set.npz")]) == 0
    with np.load(tmp_path / "set.npz") as drawn:
        means = [drawn["images"][drawn["labels"] == label].mean() for label in (0, 1)]
    assert means == pytest.approx([40, 200], abs=25)

    def cards_of(name, **changes):
        """Of a GAN on the private dataset: whether its dataset's card and its model card have the guarantee."""
        data = {"name": "folder", "root": str(tmp_path / "set"), "batch_size": 4}
        gan = {"name": "gan", "data": data, "model": {"name": "mlp", "hidden": 8}, "mode": {"name": "local"}}
        gan["run"] = {"steps": 1, "evaluate_every": 0, "snapshot_every": 0}
        folder, out = tmp_path / name, Path(tempfile.mkdtemp(dir=tmp_path))
        if changes or not folder.exists():
            degan.train(gan | changes, out=folder, processes=False, resume=folder.exists())
        assert generate.main([str(folder), "--dataset", "--count", "4", "--out", str(out)]) == 0
        assert export.main([str(folder), "--out", str(out / "model.safetensors")]) == 0
        cards = [(out / name).read_text() for name in ("README.md", "model.safetensors.md")]
        has_record = "differential_privacy" in yaml.safe_load(cards[0].split("---")[1])
        assert ("does not repeat" in capsys.readouterr().err) != has_record
        return [has_record, *("epsilon 200 and delta 1e-05" in card for card in cards)]

    assert cards_of("gan") == [True] * 3
    assert cards_of("warm", init_from=str(tmp_path / "gan")) == [False] * 3
    real = save(tmp_path / "set/dark/real.png", np.zeros((32, 32), np.uint8))
    labels = tmp_path / "set/metadata.csv"
    listed = labels.read_bytes()
    labels.write_bytes(listed + b"dark/real.png,dark,0\n")
    assert cards_of("mixed") == [False] * 3
    real.unlink()
    labels.write_bytes(listed)
    assert cards_of("mixed", run={"steps": 2, "evaluate_every": 0}) == [False] * 3, "it has seen the real image"


@pytest.mark.slow
def test_sites_share_the_noise_under_a_secure_sum(sites, ledger, tmp_path, monkeypatch):
    third, deviations, real = make(tmp_path / "site2", "dark/a.png", "dark/b.png", size=16), [], noisy_sum.noise_std
    monkeypatch.setattr(noisy_sum, "noise_std", lambda *given: deviations.append(real(*given)) or deviations[-1])
    settings = experiment([*sites, third], GENERATOR, epsilon=200, secure_sum="all", colluders=1)
    settings["run"] |= {"steps": 5, "checkpoint_every": 0}
    run = degan.train(settings, out=tmp_path / "run", processes=False)

    mu = mu_of(200, 1e-5)
    assert sum(1 / one**2 for one in deviations) == pytest.approx(3 * 2 * mu**2), "three sites, each half the variance"
    assert [json.loads(path.read_text())["0"] for path in ledger.glob("*.json")] == pytest.approx([mu**2] * 3)
    kinds = {json.loads(line)["kind"] for line in (run.folder / "w1/sent.jsonl").read_text().splitlines()}
    assert "masked" in kinds and not kinds & {"result", "samples", "losses", "metrics"}
    light = run.network(2)(torch.zeros(1, run.network(2).latent), torch.tensor([1]))
    assert (light.mean().item() + 1) * 127.5 == pytest.approx(200, abs=25)
    for source, name in ((run.folder, "a.safetensors"), (tmp_path / "a.safetensors", "b.safetensors")):
        assert export.main([str(source), "--out", str(tmp_path / name)]) == 0
        assert "at most 1 of the 3 sites" in (tmp_path / f"{name}.md").read_text()
