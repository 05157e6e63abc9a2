"""Settings: bundled experiments work, a misfit is one line that names the key, and no other error is raised."""

import string
from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

import degan.settings
from degan.errors import SettingsError, UsageError
from degan.settings.loading import EXPERIMENTS
from degan.settings.yaml_text import MAX_BYTES
from launch.local import plan

BUNDLED = {
    path.relative_to(EXPERIMENTS).with_suffix("").as_posix(): path for path in sorted(EXPERIMENTS.rglob("*.yaml"))
}
SMALL = """\
name: small
data: {name: digits}
model: {name: mlp}
"""


@pytest.fixture
def write(tmp_path):
    def to_file(text: str | bytes) -> Path:
        path = tmp_path / "experiment.yaml"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return path

    return to_file


def refused(path, *overrides: str) -> str:
    """The message of the refusal of a file: one line."""
    with pytest.raises(UsageError) as caught:
        degan.settings.load(path, overrides)
    message = str(caught.value)
    assert message and message.isprintable(), message
    return message


# --- bundled experiments -----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", BUNDLED)
def test_a_bundled_experiment_loads_and_round_trips(name, write):
    experiment = degan.settings.load(BUNDLED[name])
    assert experiment.name == name.replace("/", "-"), "the file's name is the run's"
    assert degan.settings.load(name) == experiment, "found by name"
    assert degan.settings.load(write(degan.settings.dump(experiment))) == experiment


@pytest.mark.slow
@pytest.mark.parametrize("path", BUNDLED.values(), ids=BUNDLED)
def test_a_bundled_experiment_takes_what_the_launcher_adds(path, tmp_path):
    has_slack = hasattr(degan.settings.load(path).mode, "slack")
    # One sum completes a discriminant.
    steps = 1 if degan.settings.load(path).is_discriminant else 7
    overrides = [f"run.steps={steps}", "mode.slack=0" if has_slack else "mode.quorum=1", "run.snapshot_every=0"]
    overrides += ["run.evaluate_every=0"]
    made = plan.make(str(path), str(tmp_path / "run"), workers=10, overrides=overrides)
    resolved = made.settings_with_urls([f"redis://127.0.0.1:{7000 + n}/0" for n in range(10)])
    assert (resolved.workers, resolved.run.steps) == (10, steps)
    assert resolved.mode.slack == 0 if has_slack else resolved.mode.quorum == 1
    assert degan.settings.load(path, ["mode.name=local"]).mode.__struct_config__.tag == "local"


def test_a_run_folder_is_an_experiment(tmp_path, write):
    experiment = degan.settings.load(write(SMALL))
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(experiment))
    assert degan.settings.load(tmp_path) == experiment


# --- misfits -----------------------------------------------------------------------------------

WRONG = {
    "slak: 2": (
        "slak: unknown key; did you mean mode.slack of partial_exchange or streaming_diloco or gossip or cellular?"
    ),
    "losss: hinge": "losss: unknown key; did you mean 'loss'?",
    "run: {step: 3}": "run.step: unknown key; did you mean 'steps'?",
    "mode: {name: partial_exchange, slak: 2}": "mode.slak: unknown key; did you mean 'slack'?",
    "mode: {name: local, slack: 2}": "mode.slack: unknown key; it is a setting of partial_exchange",
    "mode: {name: partial}": "mode.name: unknown mode 'partial'",
    "mode: {slack: 2}": "mode.name: missing; one of local, partial_exchange",
    "mode: {name: [local]}": "mode.name: unknown mode ['local']",
    "mode: {name: partial_exchange, codec: float61}": "mode.codec: unknown value 'float61'; did you mean 'float16'?",
    "mode: {name: partial_exchange, parts: 0}": "mode.parts: expected whole number >= 1",
    "mode: {name: partial_exchange, slack: -1}": "mode.slack: expected whole number >= 0",
    "mode: partial_exchange": "mode: expected block; write mode: {name: partial_exchange}",
    "regularisation: {augment: [shfit]}": "regularisation.augment: unknown value 'shfit'; did you mean 'shift'?",
    "loss: hinges": "loss: unknown value 'hinges'; did you mean 'hinge'?",
    "seed: one": "seed: expected whole number, got text 'one'",
    "seed: -1": "seed: expected whole number >= 0",
    "seed: 18446744073709551616": "seed: ",
    "seed: 1.5": "seed: expected whole number, got 1.5",
    "seed: true": "seed: expected whole number, got true",
    "run: {steps: 0}": "run.steps: expected whole number >= 1",
    "optimiser: {generator_lr: 0}": "optimiser.generator_lr: expected number > 0",
    "optimiser: {generator_lr: .nan}": "optimiser.generator_lr: expected number > 0",
    "optimiser: {generator_lr: .inf}": "optimiser.generator_lr: expected number <= ",
    "optimiser: {betas: [0.5]}": "optimiser.betas: expected list of length 2, got 1",
    "optimiser: {betas: [0.5, 1.0]}": "optimiser.betas[1]: expected number < 1.0, got 1.0",
    "connect_timeout_s: .inf": "connect_timeout_s: expected number <= ",
    "bus: {lease_s: .inf}": "bus.lease_s: expected number <= ",
    "bus: {lease_s: 0.5}": "bus.lease_s: expected number >= 1",
    "device: gpu": "device: expected auto, cpu, or an accelerator",
    'device: "cpu\\n"': "device: expected auto, cpu, or an accelerator",
    "peers: 0": "peers: expected whole number >= 1",
    "peers: []": "peers: empty; ",
    "peers: [localhost:6379]": "peers[0]: not a Redis URL; write redis://host:6379",
    "peers: [redis://a, 5]": "peers[1]: expected text, got whole number",
    "1: 2": "1: unknown key",
    "mode: {name: partial_exchange, remote: late}": "mode.remote: this setting no longer exists",
    "bus: {minority: flee}": "bus.minority: this setting no longer exists",
    '"a\\nb\\e[31m": 2': "a b",
}


@pytest.mark.parametrize("line", WRONG)
def test_a_setting_that_does_not_fit(write, line):
    assert refused(write(f"{SMALL}{line}\n")).startswith(WRONG[line])


REPLACED = {
    "name: a b": "name: expected 1 to 64 letters",
    "name: ..": "name: expected 1 to 64 letters",
    'name: "a\\n"': "name: expected 1 to 64 letters",
    "name: 5": "name: expected text, got 5",
    "data: {}": "data.name: missing",
    "data: {name: mnits}": "data.name: unknown value 'mnits'; did you mean 'mnist'?",
    "data: {name: digits, batch_size: 0}": "data.batch_size: expected whole number >= 1",
    "data: {name: digits, split: {kind: classs}}": "data.split.kind: unknown split 'classs'; did you mean 'classes'?",
    "data: {name: digits, split: {kind: classes}}": "data.split.groups: missing",
    "data: {name: digits, split: {kind: classes, groups: []}}": "data.split.groups: every group",
    "data: {name: digits, split: {kind: classes, groups: [[1], []]}}": "data.split.groups: every group",
    "data: {name: digits, split: {kind: classes, groups: [[1], [x]]}}": "data.split.groups[",
    "data: {name: digits, split: {kind: sample, fraction: 25}}": "data.split.fraction: expected number <= 1",
    "data: {name: digits, split: {kind: sample, fraction: 0}}": "data.split.fraction: expected number > 0",
    "data: {name: digits, split: {kind: all, fraction: 1}}": "data.split.fraction: unknown key",
    "data: digits": "data: expected block, got text 'digits'",
    "model: {name: dcgna}": "model.name: unknown model 'dcgna'; did you mean 'dcgan'?",
    "model: {name: dcgan, image_size: 33}": "model.image_size: unknown value 33; known: 32, 64",
    "model: {name: dcgan, width: 1000000000000}": "model.width: expected whole number <= ",
    "model: {name: mlp, width: 3}": "model.width: unknown key",
    "model:": "model: ",
}


@pytest.mark.parametrize("line", REPLACED)
def test_a_required_setting_that_does_not_fit(write, line):
    key = line.partition(":")[0]
    rest = [own for own in SMALL.splitlines() if not own.startswith(key)]
    assert refused(write("\n".join([*rest, line, ""]))).startswith(REPLACED[line])


@pytest.mark.parametrize("key", ["name", "data", "model"])
def test_a_required_setting_that_is_missing(write, key):
    rest = [own for own in SMALL.splitlines() if not own.startswith(key)]
    # A classifier may be in place of a model.
    more = "; give a GAN as model or a classifier as classifier" if key == "model" else ""
    assert refused(write("\n".join(rest))) == f"{key}: missing{more}"


def test_points_have_no_images(write):
    path = write(SMALL)
    assert "gaussian-ring" in refused(path, "data.name=gaussian-ring", "model.name=dcgan")
    assert degan.settings.load(path, ["data.name=gaussian-ring"]).data.name == "gaussian-ring"


# --- the file ----------------------------------------------------------------------------------

NO_EXPERIMENT = {
    "not YAML": ("a: [", "not valid YAML"),
    "a tab": ("a:\n\t- b", "line 2: not valid YAML: a tab; indent with spaces"),
    "a list": ("- a", "expected a block of settings, which begins with name: NAME, found a list"),
    "empty": ("", "expected a block of settings, which begins with name: NAME, found nothing"),
    "a word": ("hello", "found text 'hello'"),
    "an alias": ("a: &x [1]\nb: *x", "aliases"),
    "a merge": ("a: &x {b: 1}\nc: {<<: *x}", "line 2: aliases"),
    "an object": ("a: !!python/object/apply:os.system [ls]", "not valid YAML"),
    "a tag without a value": ('a: !!int ""', "not a value of the kind int"),
    "a bad time": ("a: !!timestamp x", "not a value of the kind timestamp"),
    "a number of many digits": (f"seed: {'9' * 5000}", "not a value of the kind int"),
    "two documents": ("a: 1\n---\nb: 2", "line 2: not valid YAML: a second document begins"),
    "deep": ("[" * 5000, "not valid YAML"),
    "a long URL": (f"redis://:{'sEcret' * 9}@h:1", "found text 'redis://:***@h:1'"),
    "huge": ("#" * (MAX_BYTES + 1), "not an experiment file"),
    "not UTF-8": (b"a: 1\nname: \xff", "cannot read line 2: the byte 0xff is not UTF-8"),
    "binary": (b"name: \x00", "this is not text"),
    "control characters": (b"name: \x01", "not valid YAML"),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", NO_EXPERIMENT)
def test_a_file_that_is_no_experiment(write, kind):
    text, message = NO_EXPERIMENT[kind]
    assert message in refused(write(text))


@pytest.mark.parametrize("name", ["no-such-file.yaml", "nosuch", "a\0b", "", "x" * 5000])
def test_a_missing_file_lists_what_is_bundled(name):
    message = refused(name)
    current = {known for known in BUNDLED if "/" not in known}
    assert "cannot read" in message or set(message.rpartition(": ")[2].split(", ")) == current
    assert "demo" in refused("nosuch") and "one-shot/half-small" in refused("one-shot/nosuch")


def test_exponents_are_numbers(write):
    path = write(SMALL)
    for text, value in (("2e-4", 2e-4), ("1E-3", 1e-3), (".5e-2", 5e-3), ("1.e-2", 1e-2), ("+3e-4", 3e-4)):
        assert degan.settings.load(path, [f"optimiser.generator_lr={text}"]).optimiser.generator_lr == value
    assert degan.settings.parse("[2e-4, '2e-4', e4, 2e, 0x10]") == [2e-4, "2e-4", "e4", "2e", 16]


# --- overrides ---------------------------------------------------------------------------------


def test_overrides(write):
    path = write(f"{SMALL}mode: {{name: partial_exchange, slack: 1, codec: raw}}\n")
    found = degan.settings.load(path, ["mode.slack=null", "optimiser.betas=[0, 0.9]", "run.steps=3", "name=other"])
    assert found.mode.slack is None and found.optimiser.betas == (0.0, 0.9)
    assert found.run.steps == 3 and found.name == "other"
    assert degan.settings.load(path, ["run.steps=3", "run.steps=4"]).run.steps == 4, "the last one counts"
    assert degan.settings.load(path, ["peers=[redis://a, 'unix:///tmp/x']"]).workers == 2
    assert degan.settings.load(path, ["data={name: mnist}"]).data.name == "mnist"


def test_another_kind_drops_the_keys_that_it_does_not_have(write):
    path = write(f"{SMALL}mode: {{name: partial_exchange, slack: 1, updates: alternating}}\n")
    found = degan.settings.load(path, ["mode.name=local"])
    assert found.mode.__struct_config__.tag == "local" and found.mode.updates == "alternating"
    # The order makes no difference: the tag decides which other keys the block has.
    split = ["data.split.alpha=0.2", "data.split.kind=dirichlet", "model.width=8", "model.name=dcgan"]
    found = degan.settings.load(path, [*split, "model.image_size=64"])
    assert found.data.split.alpha == 0.2 and found.model.width == 8
    assert "model.hidden: unknown key" in refused(path, "model.name=dcgan", "model.hidden=8")
    # Blocks inside of a block with several kinds, and blocks that are given whole.
    mode = "{name: gossip, graph: {kind: regular, degree: 2}, noise: {kind: zip, std: 1.0}}"
    path = write(f"{SMALL}peers: 4\nmode: {mode}\n")
    assert degan.settings.load(path, ["mode.graph.kind=ring"]).mode.graph.__struct_config__.tag == "ring"
    found = degan.settings.load(path, ["mode.noise.std=2.0", "mode.noise.kind=gaussian", "mode.graph.kind=small_world"])
    assert found.mode.noise.std == 2.0 and found.mode.graph.degree == 2
    found = degan.settings.load(
        path, ["mode.noise.kind=none", "mode.share={kind: full}", "mode.noise={kind: muffliato, std: 1.0}"]
    )
    assert found.mode.noise.__struct_config__.tag == "none"
    # A key of the last kind stays, wherever it stands in the list.
    found = degan.settings.load(path, ["mode.slack=0", "mode.name=local", "mode.name=partial_exchange"])
    assert found.mode.slack == 0 and not hasattr(found.mode, "graph")


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("steps", "--set ...: expected a.b=value"),
        ("redis://:sEc reT", "--set ...: expected a.b=value"),
        ("=3", "--set ...: expected a.b=value"),
        ("run.stebs=3", "run.stebs: unknown key; did you mean 'steps'?"),
        ("name.x=3", "name.x: name is a plain value, not a block"),
        ("run.steps.x=3", "run.steps.x: "),
        ("run..steps=3", "run.: unknown key"),
        ("run.steps=[", "--set run.steps: not valid YAML"),
        ("run.steps=", "run.steps: expected whole number, got null"),
        ("run=", "run: expected block, got null"),
        ("run.steps=\udcff", "--set run.steps: "),
        ("mode.name=nosuch", "mode.name: unknown mode 'nosuch'"),
    ],
)
def test_an_override_that_does_not_fit(write, override, message):
    assert refused(write(f"{SMALL}run: {{steps: 5}}\n"), override).startswith(message)


# --- arbitrary input ---------------------------------------------------------------------------

KEYS = st.sampled_from(
    ["name", "seed", "peers", "data", "model", "mode", "run", "bus", "optimiser", "split", "kind", "groups", "slack"]
)
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(max_size=8),
    st.sampled_from(["mlp", "digits", "local", "iid", "classes", "partial_exchange", "2e-4", "redis://h", "nan"]),
    st.dates(),
    st.binary(max_size=4),
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS | st.text(max_size=5) | st.integers(), inner),
    max_leaves=12,
)


def loads_or_refuses(text: bytes | str, folder: Path) -> None:
    path = folder / "any.yaml"
    path.write_bytes(text.encode("utf-8", "surrogatepass") if isinstance(text, str) else text)
    try:
        experiment = degan.settings.load(path)
    except UsageError as error:
        assert str(error).isprintable()
    else:
        path.write_text(degan.settings.dump(experiment))
        assert degan.settings.load(path) == experiment


@given(st.binary(max_size=200))
def test_any_bytes_are_an_experiment_or_a_line(tmp_path_factory, text):
    loads_or_refuses(text, tmp_path_factory.getbasetemp())


@pytest.mark.slow
@given(st.text(alphabet=string.printable + "é\x85\u2028\ufeff", max_size=120))
def test_any_text_is_an_experiment_or_a_line(tmp_path_factory, text):
    loads_or_refuses(text, tmp_path_factory.getbasetemp())


@pytest.mark.costly
@given(st.dictionaries(KEYS, VALUES))
def test_any_values_are_an_experiment_or_a_line(tmp_path_factory, values):
    data = {"name": "any", "data": {"name": "digits"}, "model": {"name": "mlp"}, **values}
    loads_or_refuses(yaml.safe_dump(data), tmp_path_factory.getbasetemp())


@pytest.mark.slow
@given(st.lists(st.tuples(KEYS, st.text(max_size=6), st.text(max_size=10)), max_size=3))
def test_any_overrides_are_taken_or_refused(overrides):
    try:
        degan.settings.load("smoke", [f"{block}.{key}={value}" for block, key, value in overrides])
    except UsageError as error:
        assert str(error).isprintable()


@pytest.mark.slow
@given(st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._-]{0,12}", fullmatch=True))
def test_any_name_survives_being_written_down(name):
    experiment = degan.settings.build({"name": name, "data": {"name": "digits"}, "model": {"name": "mlp"}})
    assert degan.settings.build(degan.settings.parse(degan.settings.dump(experiment))) == experiment


def test_parameters_without_a_bound_have_a_fixed_number_of_parts(write):
    path = write(SMALL + "mode: {name: partial_exchange, exchange: parameters, parts: auto, slack: null}\n")
    assert refused(path).startswith("mode.parts: auto changes the number of parts")
    assert degan.settings.load(path, ["mode.exchange=gradients"]).mode.parts == "auto"


@pytest.mark.parametrize(
    "overrides, message",
    [
        (["mode.sampling=balanced", "mode.share_histograms=false"], "mode.sampling: balanced needs to know"),
        (["mode.weighting=kl", "mode.share_histograms=false"], "mode.weighting: kl needs to know"),
        (["bus.min_peers=4"], "bus.min_peers: 4, but a worker of this experiment has only 3 peers"),
        (["mode.cohort=5"], "mode.cohort: 5 workers per round, but there are only 4 workers"),
        (["mode.cohort=4", "mode.leader_trains=false"], "mode.cohort: 4 workers per round, but there are only 4"),
        (["mode.fraction=1.5"], "mode.fraction: expected number <= 1.0"),
        (["mode.leaders=[0, 7]"], "mode.leaders: 7 is not a worker number; expected 0 to 3"),
        (["mode.leaders=5"], "mode.leaders: 5 leaders, but there are only 4 workers"),
        (["mode.leaders=[1, 1]"], "mode.leaders: name at least one worker, and each only once"),
        (["mode.leaders=[]"], "mode.leaders: name at least one worker"),
        (["mode.deadline.floor_s=500", "mode.deadline.ceiling_s=300"], "mode.deadline: floor_s is above ceiling_s"),
        (["peers=1", "mode.leader_trains=false"], "mode.leader_trains: the only worker leads"),
        (["mode.codec=topk"], "mode.codec: unknown value 'topk'"),
        (["peers=1", "mode.name=multi_discriminator", "mode.swap_every=1"], "mode.swap_every: one worker has nobody"),
        (["mode.name=multi_discriminator", "mode.batches=9"], "mode.batches: 9 batches for 4 discriminators"),
        (["mode.name=multi_discriminator", "mode.leaders=[9]"], "mode.leaders: 9 is not a worker number"),
    ],
)
def test_leader_settings_that_cannot_work_are_refused(write, overrides, message):
    path = write(SMALL + "peers: 4\nmode: {name: federated}\n")
    assert refused(path, *overrides).startswith(message)


@pytest.mark.parametrize(
    "mode, overrides, message",
    [
        ("partial_exchange", ["mode.slack=null"], "mode.reduce: median needs all workers' updates"),
        (
            "partial_exchange",
            ["mode.exchange=gradients"],
            "mode.reduce: median aggregates the published updates",
        ),
        (
            "partial_exchange",
            ["mode.reduce=trimmed_mean", "mode.byzantine=2"],
            "mode.byzantine: must be less than half of the 4 workers",
        ),
        ("partial_exchange", ["mode.reduce=krum"], "mode.reduce: unknown value 'krum'"),
        ("federated", ["mode.optimiser_state=average"], "mode.reduce: median is for models"),
        ("federated", ["mode.reduce=sum"], "mode.reduce: unknown value 'sum'"),
        ("multi_discriminator", ["mode.reduce=trimmed_mean", "mode.byzantine=2"], "mode.byzantine: must be less"),
        ("multi_discriminator", ["bus.norm_gate=0.5"], "bus.norm_gate: a value below 1"),
    ],
)
def test_robust_rule_settings_that_cannot_work_are_refused(write, mode, overrides, message):
    path = write(SMALL + f"peers: 4\nmode: {{name: {mode}, reduce: median}}\n")
    assert degan.settings.load(path).mode.reduce == "median"
    assert refused(path, *overrides).startswith(message)


@pytest.mark.parametrize("own", ["immediate", "delayed"])
def test_alternating_updates_with_gradients_are_refused(write, own):
    path = write(SMALL + f"mode: {{name: partial_exchange, exchange: gradients, own: {own}, updates: alternating}}\n")
    line = refused(path)
    assert line.startswith("mode.updates: alternating trains the generator against the discriminator")
    assert line.endswith(
        "set mode.own: lookahead, keep_local: [discriminator], mode.exchange: parameters, or updates: simultaneous"
    )
    assert degan.settings.load(path, ["mode.own=lookahead"]).mode.updates == "alternating"
    assert degan.settings.load(path, ["mode.exchange=parameters"]).mode.updates == "alternating"
    assert degan.settings.load(path, ["mode.updates=simultaneous"]).mode.exchange == "gradients"


def test_settings_errors_are_usage_errors():
    assert issubclass(SettingsError, UsageError)
