"""A machine that was not planned joins a script's run with its own data, and ends with the members' model."""

import os

import pytest

from tests.degan.features.script.scripts import DEADLINE_S, Sites, assert_equal

ROUNDS = 25
LINES = {
    "before": """\
import pathlib, time
os.chdir(HERE)
TRAINED, ROOT = pathlib.Path(HERE, "trained"), os.environ["DEGAN_DATA_ROOT"]
x += float(pathlib.Path(ROOT, "shift").read_text())
if "DEGAN_WITHOUT_PEERS" in os.environ:
    TRAINED, save = pathlib.Path(HERE), lambda name: None
def score(cases):
    model.eval()
    degan.score({"loss": (model(x[cases]) - y[cases]).detach().square().flatten()}, better={"loss": "lower"})
    model.train()
""",
    "arguments": f"rounds={ROUNDS}, keep=[optimiser], labels=False",
    "after": "score(slice(50, 100))",
    # A join needs a run that advances, but has not ended.
    "inside": """\
score(slice(50))
if ROOT.endswith("new"):
    TRAINED.touch()
until = time.monotonic() + 0.1 * epoch
while not TRAINED.exists() and time.monotonic() < until:
    time.sleep(0.02)
""",
}


@pytest.mark.release
@pytest.mark.parametrize("planned", [1, 2])
def test_a_newcomer_ends_with_the_joint_model(tmp_path, redis_url, planned):
    for shift, name in enumerate(("old", "new")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "shift").write_text(str(shift))
    (tmp_path / "run.key").touch(0o600)
    (tmp_path / "run.key").write_text("ab" * 32)
    settings = (
        f"security.folder={tmp_path}",
        "bus.max_workers=4",
        "run.baseline=true",
        f"data.root={tmp_path / 'old'}",
    )
    sites = Sites(tmp_path, redis_url, planned, *settings, **LINES)
    try:
        members = [sites.start(number) for number in range(planned)]
        members[0].until("begins at")
        own = ["--set", f"data.root={tmp_path / 'new'}", "--out", tmp_path / "elsewhere"]
        own += ["--set", f"security.folder={os.path.relpath(tmp_path)}"]
        workers = [*members, sites.start(None, "--join", redis_url, *own)]
        assert [one.end(DEADLINE_S) for one in workers] == [0] * len(workers), [one.text for one in workers]
    finally:
        sites.close()

    assert (tmp_path / "trained").exists() and not sites.has_saved("top0", planned)
    assert_equal(sites.saved("final", planned), sites.saved("final", 0))
    for one in workers:
        assert f"the joint model after round {ROUNDS} is in" in one.text, one.text
        assert "Traceback" not in one.text and "No verdict" not in one.text, one.text
