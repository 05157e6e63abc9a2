"""`--minutes`, and lengths that are raised in the file: from the command to the settings of the resumed run."""

import json

import pytest

import degan.settings
from degan.errors import UsageError
from degan.settings import yaml_text
from degan.settings.dotted import with_values
from degan.settings.schema.run import UNLIMITED_STEPS
from degan.storage.runs import extension, next_command
from launch.hosts import plan as hosts
from launch.hosts.listing import parse_hosts
from launch.local import plan, servers

PLAIN = {"name": "mine", "peers": 2, "data": {"name": "digits"}, "model": {"name": "projected"}}
RECIPE = PLAIN | {"recipe": "photos", "recipe_exchange": "update_parts"}
RECIPE |= {"recipe_minutes": 10, "recipe_steps": 2000}
FILES = {
    "recipe": RECIPE,
    "minutes": PLAIN | {"run": {"minutes": 10}},
    "steps": PLAIN | {"run": {"steps": 2000}},
    "epochs": PLAIN | {"run": {"epochs": 3, "steps": 5000}},
}


class Run:
    """A run folder with settings and manifests, as a launcher and its workers leave them."""

    def __init__(self, tmp_path, blocks):
        self.file, self.folder, self.blocks = tmp_path / "mine.yaml", tmp_path / "run", blocks
        self.folder.mkdir()
        self.edit({})
        self.store(degan.settings.load(self.file))

    def edit(self, values):
        self.file.write_text(yaml_text.dump(with_values(self.blocks, values)))

    def store(self, settings):
        (self.folder / "experiment.yaml").write_text(degan.settings.dump(settings))
        return settings

    def save(self, step, minutes, worker=0, **values):
        folder = self.folder / f"w{worker}" / "checkpoints" / f"{step:06d}"
        folder.mkdir(parents=True)
        values = {"trained_s": 1.0, "budget": {"spent": [worker, 60 * minutes, 0, 9]}} | values
        (folder / "manifest.json").write_text(json.dumps({"step": step, "values": values}))

    def resume(self, minutes=None, *overrides, file=None):
        made = plan.make(str(file or self.file), str(self.folder), overrides=overrides, resume=True, minutes=minutes)
        return self.store(extension.extend(self.folder, made.experiment, made.minutes, lambda line: None))


@pytest.fixture(autouse=True)
def no_search(monkeypatch):
    monkeypatch.setattr(servers, "find", lambda bus: servers.Program("redis", bus))


@pytest.mark.parametrize("kind", FILES)
def test_minutes_count_from_the_newest_checkpoint_and_a_plain_resume_keeps_them(kind, tmp_path):
    run = Run(tmp_path, FILES[kind])
    run.save(900, 4)
    run.save(2000, 10, worker=1)
    run.save(2100, 0, is_taken=True)
    extended = run.resume(20)
    assert extended.run.limits == (UNLIMITED_STEPS, 30, None)
    assert run.resume() == extended == run.resume(file=run.folder)

    # The extension is interrupted, and then gets fewer minutes than it had left.
    run.save(3000, 15)
    assert run.resume(2, file=run.folder).run.minutes == 17 == run.resume().run.minutes
    on_hosts = hosts.make(str(run.file), parse_hosts("a,b", "py", "ssh"), str(run.folder), resume=True, minutes=1)
    assert on_hosts.extended(print).experiment.run.minutes == 16


@pytest.mark.parametrize(("last", "total"), [(2000, 10.05), (2001, 9.95)])
def test_a_clock_that_has_ended_the_run_a_moment_early_counts_whole(last, total, tmp_path):
    run = Run(tmp_path, FILES["minutes"])
    budget = {"step": 2000, "length": {"limits": [UNLIMITED_STEPS, 10.0, None]}, "spent": [0, 594.0, 0, 9]}
    run.save(2000, 9.9, budget=budget, planned_steps=last)
    assert run.resume(0.05).run.minutes == total


def test_a_limit_that_is_raised_after_an_extension_is_the_new_total(tmp_path, caplog):
    run = Run(tmp_path, RECIPE)
    run.save(2000, 10)
    run.resume(20)
    run.edit({"recipe_minutes": 20})
    assert run.resume().run.minutes == 30
    assert caplog.messages[-1].startswith("recipe_minutes: 20 ") and "above 30," in caplog.messages[-1]
    run.edit({"recipe_minutes": 40})
    assert run.resume().run.minutes == 40
    assert run.resume(None, "recipe_minutes=50", file=run.folder).run.minutes == 50


@pytest.mark.parametrize("raised", [{"recipe_minutes": 30}, {"recipe_steps": 6000}])
@pytest.mark.parametrize(
    ("given", "limits"), [({}, (UNLIMITED_STEPS, 30, None)), ({"run": {"minutes": None}}, (6000, None, None))]
)
def test_either_length_of_a_plan_raises_the_limit_by_its_factor(raised, given, limits, tmp_path):
    run = Run(tmp_path, RECIPE | given)
    run.edit(raised)
    for _ in range(2):
        settings = run.resume()
        assert settings.run.limits == limits


@pytest.mark.parametrize(
    ("given", "raised", "ignored"),
    [
        ({"run": {"steps": 50}}, {"recipe_minutes": 30}, "recipe_minutes"),
        ({}, {"recipe_minutes": 11, "recipe_steps": 9000}, "recipe_minutes"),
    ],
)
def test_a_raised_length_without_effect_is_named(given, raised, ignored, tmp_path, caplog):
    run = Run(tmp_path, RECIPE | given)
    run.edit(raised)
    run.resume()
    assert [line.split(":")[0] for line in caplog.messages if "has no effect" in line] == [ignored]


@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize("first", [{}, {"recipe_minutes": 20}])
@pytest.mark.parametrize("steps", [2500, 4000, 8000, 10000])
def test_steps_that_do_not_outlast_an_extension_are_named_with_those_that_do(first, steps, tmp_path, caplog):
    run = Run(tmp_path, RECIPE)
    run.edit(first)
    run.resume()
    run.save(2000, 20)
    run.resume(30)
    assert run.resume().run.minutes == 50 and "has no effect" not in caplog.text

    run.edit(first | {"recipe_steps": steps})
    assert run.resume().run.minutes == 50
    assert any(line.startswith(f"recipe_steps: {steps} ") and "above 10000," in line for line in caplog.messages)
    caplog.clear()
    run.edit(first | {"recipe_steps": 10200})
    assert run.resume().run.minutes == 51 and "has no effect" not in caplog.text


def edit_stored(run, values):
    file = run.folder / "experiment.yaml"
    file.write_text(yaml_text.dump(yaml_text.parse(file.read_text()) | values))


@pytest.mark.parametrize("overrides", [(), ("run.log_every=7",)])
@pytest.mark.parametrize("is_by_folder", [True, False])
@pytest.mark.parametrize(
    ("given", "saved", "raised", "limits"),
    [
        ({}, {}, {"recipe_minutes": 30}, (UNLIMITED_STEPS, 30, None)),
        ({}, {"recipe_steps": 2000}, {"recipe_steps": 6000}, (UNLIMITED_STEPS, 30, None)),
        (
            {"run": {"minutes": None}},
            {"recipe_minutes": 10, "recipe_steps": 2000},
            {"recipe_minutes": 30},
            (6000, None, None),
        ),
    ],
)
def test_a_length_that_is_raised_in_the_stored_settings_extends_the_run(
    given, saved, raised, limits, is_by_folder, overrides, tmp_path, caplog
):
    run = Run(tmp_path, RECIPE | given)
    run.save(2000, 10, **saved)
    edit_stored(run, raised)
    assert run.resume(None, *overrides, file=run.folder if is_by_folder else None).run.limits == limits
    assert run.resume().run.limits == run.resume(file=run.folder).run.limits == limits
    assert "has no effect" not in caplog.text


@pytest.mark.parametrize(("given", "minutes"), [({}, 50), ({"run": {"steps": 50}}, None)])
def test_a_raised_length_in_the_stored_settings_that_cannot_extend_the_run_is_refused(given, minutes, tmp_path):
    run = Run(tmp_path, RECIPE | given)
    run.save(2000, 10, recipe_minutes=10)
    run.resume(minutes)
    edit_stored(run, {"recipe_minutes": 30})
    for file in (run.folder, None):
        with pytest.raises(UsageError, match="^recipe_minutes: 30 .*restore 10"):
            run.resume(file=file)


@pytest.mark.parametrize(
    ("minutes", "resume", "overrides"),
    [
        (0, True, []),
        (float("nan"), True, []),
        (float("inf"), True, []),
        (5, False, []),
        (5, True, ["mode.name=mixture"]),
    ],
)
def test_minutes_that_cannot_extend_the_run_are_refused(minutes, resume, overrides, tmp_path):
    with pytest.raises(UsageError, match="^--minutes"):
        plan.make("smoke", str(tmp_path), overrides=overrides, resume=resume, minutes=minutes)


def test_a_run_that_patience_has_ended_is_not_extended_in_silence(tmp_path):
    run = Run(tmp_path, PLAIN | {"run": {"patience": 2}, "data": {"name": "digits", "validation": 0.1}})
    run.save(500, 1, choice={"step": 500, "ended": 500})
    with pytest.raises(UsageError, match="^--minutes: run.patience"):
        run.resume(5)


@pytest.mark.parametrize("option", [["--minutes", "5"], ["--minutes=5"]])
def test_the_command_that_resumes_an_extension_does_not_extend_it_again(option):
    hint = next_command.after_stop(["degan", "worker", "0", "--resume", "latest", *option])
    assert hint == "to resume: degan worker 0 --resume latest"
