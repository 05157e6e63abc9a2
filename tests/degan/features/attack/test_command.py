"""`degan attack`: its rows, the file of findings, and one line for what a person mistypes."""

import json
import shutil
import subprocess
import sys

import pytest
from safetensors.numpy import load_file, save_file

import degan.settings
from degan.features.attack import KINDS, default_kinds, module_of
from degan.features.attack import command as attack
from degan.storage.runs.findings import FILE, AttackFinding, read_findings, write_findings
from tests.support.attacked import GAN, make_run, settings_of


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    return make_run(tmp_path_factory.mktemp("runs") / "made", settings_of(), senders=2, steps=[60])


@pytest.fixture
def run(made, tmp_path):
    return shutil.copytree(made, tmp_path / "run")


@pytest.fixture
def call(capsys):
    """A function that runs the command; returns the exit code, standard output and standard error."""

    def with_words(*words) -> tuple[int, str, str]:
        code = attack.main([str(word) for word in words])
        return code, *capsys.readouterr()

    return with_words


def refused(outcome: tuple[int, str, str]) -> str:
    code, out, text = outcome
    assert code == 2 and not out and text.startswith("degan attack: ") and text.count("\n") == 1, text
    return text


def change(run, *overrides: str) -> None:
    """Change settings of a run."""
    (run / "experiment.yaml").write_text(degan.settings.dump(degan.settings.load(run / "experiment.yaml", overrides)))


# --- results ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_row_for_each_case_and_the_page(run, call):
    code, out, text = call(run, "--kind", "threshold", "--kind", "linkability")
    rows = [row.split() for row in out.splitlines()]
    assert (code, text) == (0, "") and [row[0] for row in rows] == ["threshold", "threshold", "linkability"]
    assert rows[1][1] == "control" and "(chance 0.025)" in out
    assert "<h2>Attacks</h2>" in (run / "report.html").read_text(encoding="utf-8")


@pytest.mark.slow
def test_json_lines_are_the_findings(run, call):
    code, out, _ = call(run, "--kind", "threshold", "--json", "--seed", 5)
    assert code == 0 and out == (run / FILE).read_text(encoding="utf-8")
    first = json.loads(out.splitlines()[0])
    assert (first["attack"], first["measure"], first["step"]) == ("threshold", "auc", 60)


@pytest.mark.slow
def test_findings_are_replaced_by_their_kind(run, call):
    write_findings(run, "lira", [AttackFinding("lira", "", "auc", 0.75)])
    write_findings(run, "threshold", [AttackFinding("threshold", "old", "auc", 0.25)])
    write_findings(run, "series", [AttackFinding("series", "", "auc", 0.5)])
    assert call(run, "--kind", "threshold")[0] == 0
    found, damaged = read_findings(run)
    assert damaged == 0 and "old" not in {one.case for one in found}
    assert list(dict.fromkeys(one.attack for one in found)) == ["lira", "threshold", "series"]


@pytest.mark.slow
def test_damaged_lines_are_told_and_removed(run, call):
    (run / FILE).write_text('{"attack": "series"}\nnot JSON\n')
    code, _, text = call(run, "--kind", "linkability")
    assert code == 0 and "2 damaged lines" in text and read_findings(run)[1] == 0


def test_the_usual_attacks_are_those_that_fit():
    assert list(default_kinds(settings_of())) == ["threshold", "precision", "linkability", "series", "averaging"]
    zip_noise = settings_of(GAN, noise={"kind": "zip", "std": 1})
    assert set(KINDS) - set(default_kinds(zip_noise)) == {"lira"}


@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_is_a_module(kind):
    assert callable(module_of(kind).attack)


# --- refusals ---------------------------------------------------------------------------------------


def test_an_unknown_kind(run, call):
    assert "--kind magic: no such attack; one of threshold" in refused(call(run, "--kind", "magic"))


@pytest.mark.slow
def test_an_unknown_kind_is_refused_before_torch_is_loaded():
    code = (
        "import sys; from degan.features.attack.command import main; "
        "sys.exit(main(['any', '--kind', 'magic']) != 2 or 'torch' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=60).returncode == 0


def test_a_kind_that_does_not_fit(run, call):
    assert "--kind copying: a classifier generates nothing" in refused(call(run, "--kind", "copying"))
    assert "--kind collusion: all neighbours get the same" in refused(call(run, "--kind", "collusion"))


def test_a_seed_out_of_range(run, call):
    assert "--seed -1" in refused(call(run, "--seed", -1))


def test_a_folder_that_is_no_run(tmp_path, call):
    assert "is not a run folder" in refused(call(tmp_path))


def test_a_run_without_recordings(run, call):
    for folder in run.glob("w*/received"):
        shutil.rmtree(folder)
    assert "has no recordings; train it with --set mode.record.every=100" in refused(call(run))


def test_a_run_without_its_data(run, tmp_path, call):
    change(run, "data.name=mnist", f"data.root={tmp_path / 'nowhere'}")
    assert "nowhere" in refused(call(run))


def test_other_data_than_that_of_the_training(run, call):
    (run / "w1" / "data.json").write_text('{"digest": "0123456789abcdef"}')
    assert "trained on other data (digest 0123456789abcdef)" in refused(call(run))


def test_shards_that_are_on_their_hosts(run, call):
    change(run, "data.split={kind: own}")
    assert "each shard is on its host alone" in refused(call(run))


def test_recordings_of_wavelets(run, call):
    change(run, "mode.share={kind: wavelet}")
    assert "because of wavelet: the recordings have wavelet coefficients" in refused(call(run))


def test_a_damaged_recording(run, call):
    path = run / "w1" / "received" / "000060.safetensors"
    path.write_bytes(path.read_bytes()[:100])
    assert "is not a recording" in refused(call(run, "--kind", "threshold"))


def test_recordings_of_a_part_of_the_weights(run, call):
    path = run / "w1" / "received" / "000060.safetensors"
    save_file({name: vector[:10] for name, vector in load_file(path).items()}, path)
    assert "has 10 values of worker 0" in refused(call(run, "--kind", "threshold"))
