"""Settings that do not fit together are refused by their key, and experiments one step away from that are accepted."""

from typing import Any

import pytest

import degan.settings
from degan.errors import SettingsError, UsageError
from degan.settings.yaml_text import MAX_BYTES
from tests.support.leaves import SMALLEST

Words = dict[str, Any]


def build(mode: str = "partial_exchange", peers: Any = 4, **some: Any) -> degan.settings.Experiment:
    """An experiment; `mode__slack=2` is `mode.slack: 2`, and `seed=2` is `seed: 2`."""
    data = {**SMALLEST, "peers": peers, "mode": {"name": mode}}
    for path, value in some.items():
        block, _, key = path.partition("__")
        data[block] = {**data.get(block, {}), key: value} if key else value
    return degan.settings.build(data)


PARAMETERS = {"mode__exchange": "parameters"}
GRADIENTS = {"mode__exchange": "gradients"}
PUBLISHED = {**GRADIENTS, "mode__own": "delayed"}
NO_SLACK = {"mode__slack": None}
FED, MD = {"mode": "federated"}, {"mode": "multi_discriminator"}
GOSSIP, CELLS = {"mode": "gossip"}, {"mode": "cellular"}
WASSERSTEIN = {"loss": "wasserstein_gp", "regularisation__weight_clip": 0.01}
ZIP = {**GOSSIP, "mode__noise": {"kind": "zip", "std": 1.0}}
ALWAYS_NEW = {"kind": "regular", "dynamic": True}
# The refused settings, the key that the error names, and the accepted settings next to them.
TOGETHER: list[tuple[Words, str, tuple[Words, ...]]] = [
    *(
        (
            {**PARAMETERS, **NO_SLACK, "mode__codec": codec},
            "mode.codec:",
            (
                {**PARAMETERS, "mode__slack": 0, "mode__codec": codec},
                {**GRADIENTS, **NO_SLACK, "mode__codec": codec},
                *({**PARAMETERS, **NO_SLACK, "mode__codec": other} for other in ("raw", "float16", "bfloat16")),
            ),
        )
        for codec in ("int8", "int8_zstd", "topk", "sign")
    ),
    (
        {**PARAMETERS, "mode__parts": 1, "mode__codec": "rank8"},
        "mode.codec:",
        (
            {**GRADIENTS, "mode__parts": 1, "mode__codec": "rank8"},
            {**GRADIENTS, **NO_SLACK, "mode__parts": 1, "mode__codec": "rank1"},
        ),
    ),
    (
        {**GRADIENTS, "mode__parts": 2, "mode__codec": "rank4"},
        "mode.codec:",
        ({**PUBLISHED, "mode__parts": 1, "mode__codec": "rank4"},),
    ),
    (
        {**GRADIENTS, "mode__parts": "auto", "mode__codec": "rank16"},
        "mode.codec:",
        ({**GRADIENTS, "mode__parts": 1, "mode__codec": "rank16"},),
    ),
    (
        {**PARAMETERS, **NO_SLACK, "mode__parts": "auto"},
        "mode.parts:",
        (
            {**PARAMETERS, "mode__slack": 0, "mode__parts": "auto"},
            {**GRADIENTS, **NO_SLACK, "mode__parts": "auto"},
            {**PARAMETERS, **NO_SLACK, "mode__parts": 1024},
        ),
    ),
    (
        {**GRADIENTS, **NO_SLACK, "mode__own": "lookahead"},
        "mode.own:",
        ({**GRADIENTS, "mode__slack": 0, "mode__own": "lookahead"},),
    ),
    (
        {**PUBLISHED, **NO_SLACK},
        "mode.own:",
        ({**PUBLISHED, "mode__slack": 0}, {**PARAMETERS, **NO_SLACK, "mode__own": "delayed"}),
    ),
    *(
        (
            {**some, "mode__updates": "alternating"},
            "mode.updates:",
            (
                {**some, "mode__updates": "simultaneous"},
                {**some, **PARAMETERS, "mode__updates": "alternating"},
                {**PARAMETERS, **NO_SLACK, "mode__updates": "alternating"},
                {"mode": "local", "mode__updates": "alternating"},
            ),
        )
        for some in (GRADIENTS, PUBLISHED, {**GRADIENTS, **NO_SLACK}, {**GRADIENTS, "peers": 1})
    ),
    (
        {"peers": 3, "bus__min_peers": 3},
        "bus.min_peers:",
        ({"peers": 3, "bus__min_peers": 2},),
    ),
    (
        {"peers": 1, "bus__min_peers": 1},
        "bus.min_peers:",
        ({"peers": 1},),
    ),
    # --- robust rules
    *(
        (
            {**mode, "mode__reduce": "trimmed_mean", "mode__byzantine": 2},
            "mode.byzantine:",
            (
                {**mode, "mode__reduce": "trimmed_mean", "mode__byzantine": 1},
                {**mode, "mode__reduce": "trimmed_mean", "mode__byzantine": 2, "peers": 5},
                {**mode, "mode__reduce": "median", "mode__byzantine": 2},
                {**mode, "mode__reduce": "mean", "mode__byzantine": 2},
            ),
        )
        for mode in (PARAMETERS, PUBLISHED, FED, MD)
    ),
    (
        {**FED, "mode__codec": "float16", "mode__optimiser_state": "average"},
        "mode.codec:",
        (
            {**FED, "mode__codec": "bfloat16", "mode__optimiser_state": "average"},
            {**FED, "mode__codec": "raw", "mode__optimiser_state": "average"},
            {**FED, "mode__codec": "float16", "mode__optimiser_state": "keep"},
            {**FED, "mode__codec": "float16", "mode__optimiser_state": "average", "optimiser__algorithm": "sgd"},
        ),
    ),
    *(
        refusal
        for rule in ("clipped_mean", "median", "trimmed_mean", "centered_clip")
        for refusal in (
            (
                {**FED, "mode__reduce": rule, "mode__optimiser_state": "average"},
                "mode.reduce:",
                (
                    {**FED, "mode__reduce": rule, "mode__optimiser_state": "keep"},
                    {**FED, "mode__reduce": rule, "mode__optimiser_state": "reset"},
                    {**FED, "mode__reduce": "mean", "mode__optimiser_state": "average"},
                ),
            ),
            (
                {**PARAMETERS, **NO_SLACK, "mode__reduce": rule},
                "mode.reduce:",
                (
                    {**PARAMETERS, "mode__slack": 0, "mode__reduce": rule},
                    {**PARAMETERS, **NO_SLACK, "mode__reduce": "sum"},
                ),
            ),
            (
                {**GRADIENTS, "mode__reduce": rule},
                "mode.reduce:",
                ({**PUBLISHED, "mode__reduce": rule}, {**GRADIENTS, "mode__reduce": "sum"}),
            ),
        )
    ),
    *(
        (
            {**mode, "bus__norm_gate": 0.5},
            "bus.norm_gate:",
            ({**mode, "bus__norm_gate": 0}, {**mode, "bus__norm_gate": 1}),
        )
        for mode in (PARAMETERS, FED, MD, {"mode": "local"})
    ),
    # --- leaders
    *(
        refusal
        for mode in (FED, MD)
        for refusal in (
            (
                {**mode, "mode__leaders": 5},
                "mode.leaders:",
                ({**mode, "mode__leaders": 4},),
            ),
            (
                {**mode, "mode__leaders": [3, 4]},
                "mode.leaders:",
                ({**mode, "mode__leaders": [3, 0]},),
            ),
            (
                {**mode, "mode__leaders": [1, 1]},
                "mode.leaders:",
                ({**mode, "mode__leaders": [1, 0]},),
            ),
            (
                {**mode, "mode__leaders": []},
                "mode.leaders:",
                ({**mode, "mode__leaders": [0]},),
            ),
            (
                {**mode, "mode__leader_trains": False, "peers": 1},
                "mode.leader_trains:",
                ({**mode, "mode__leader_trains": False, "peers": 2}, {**mode, "mode__leader_trains": True, "peers": 1}),
            ),
            (
                {**mode, "mode__deadline": {"floor_s": 5.0, "ceiling_s": 4.9}},
                "mode.deadline:",
                ({**mode, "mode__deadline": {"floor_s": 5.0, "ceiling_s": 5.0}},),
            ),
        )
    ),
    (
        {**FED, "mode__cohort": 5},
        "mode.cohort:",
        ({**FED, "mode__cohort": 4},),
    ),
    (
        {**FED, "mode__cohort": 4, "mode__leader_trains": False},
        "mode.cohort:",
        ({**FED, "mode__cohort": 3, "mode__leader_trains": False},),
    ),
    *(
        (
            {**FED, **proposal, "mode__share_histograms": False},
            message,
            ({**FED, **proposal}, {**FED, "mode__weighting": "uniform", "mode__share_histograms": False}),
        )
        for proposal, message in (
            ({"mode__weighting": "kl"}, "mode.weighting:"),
            ({"mode__sampling": "balanced"}, "mode.sampling:"),
            ({"mode__sampling": "balanced", "mode__weighting": "kl"}, "mode.sampling:"),
        )
    ),
    (
        {**MD, "peers": 1, "mode__swap_every": 0.5},
        "mode.swap_every:",
        tuple({**MD, "peers": peers, "mode__swap_every": every} for peers, every in ((1, 0), (1, None), (2, 0.5))),
    ),
    (
        {**MD, "mode__batches": 5},
        "mode.batches:",
        ({**MD, "mode__batches": 4}, {**MD, "mode__batches": 5, "peers": 5}),
    ),
    (
        {**MD, "mode__batches": 4, "mode__leader_trains": False},
        "mode.batches:",
        (
            {**MD, "mode__batches": 3, "mode__leader_trains": False},
            {**MD, "mode__batches": "log", "mode__leader_trains": False},
        ),
    ),
    # --- gossip
    ({**GOSSIP, "peers": 1}, "mode.name:", ({**GOSSIP, "peers": 2},)),
    (
        {**GOSSIP, "run__steps": 99, "mode__record": {"every": 100}},
        "mode.record.every:",
        ({**GOSSIP, "run__steps": 100, "mode__record": {"every": 100}}, {**GOSSIP, "run__steps": 99}),
    ),
    *(
        (
            {**GOSSIP, "mode__gossip": "chebyshev", **change},
            message,
            ({**GOSSIP, **change}, {**GOSSIP, "mode__gossip": "chebyshev"}),
        )
        for change, message in (
            ({"mode__graph": ALWAYS_NEW}, "mode.gossip:"),
            ({"mode__graph": {"kind": "epidemic"}}, "mode.gossip:"),
            ({"mode__slack": 1}, "mode.gossip:"),
        )
    ),
    *(
        (
            {**GOSSIP, "mode__averaging_rounds": 2, "mode__noise": {"kind": kind, "std": 1.0}},
            "mode.averaging_rounds:",
            (
                {**GOSSIP, "mode__noise": {"kind": kind, "std": 1.0}},
                {**GOSSIP, "mode__averaging_rounds": 2, "mode__noise": {"kind": "muffliato", "std": 1.0}},
            ),
        )
        for kind in ("gaussian", "zip", "anticorrelated")
    ),
    *(
        ({**ZIP, **change}, message, ({**GOSSIP, **change}, {**ZIP, "mode__graph": ALWAYS_NEW}))
        for change, message in (
            ({"mode__slack": 1}, "mode.noise.kind:"),
            ({"mode__slack": None}, "mode.noise.kind:"),
            ({"mode__graph": {"kind": "one_peer_exponential"}}, "mode.noise.kind:"),
            ({"mode__codec": "float16"}, "mode.codec:"),
        )
    ),
    *(
        (
            {**GOSSIP, "mode__share": {"kind": kind}, **change},
            message,
            ({**GOSSIP, "mode__share": {"kind": kind}}, {**GOSSIP, **change}),
        )
        for kind in ("topk", "random", "wavelet", "choco")
        for change, message in (
            ({"mode__noise": {"kind": "gaussian", "std": 1.0}}, "mode.share.kind:"),
            ({"mode__gossip": "chebyshev"}, "mode.gossip:"),
        )
    ),
    *(
        (
            {**GOSSIP, "mode__share": {"kind": "choco"}, **change},
            "mode.share.kind:",
            ({**GOSSIP, "mode__share": {"kind": "choco"}}, {**GOSSIP, "mode__share": {"kind": "topk"}, **change}),
        )
        for change in (
            {"mode__slack": 1},
            {"mode__slack": None},
            {"mode__dropout": {"rate": 0.1}},
            {"mode__graph": ALWAYS_NEW},
            {"mode__graph": {"kind": "epidemic"}},
        )
    ),
    ({"mode": "one_shot"}, "mode.name:", ()),
    # --- cells
    (
        {**CELLS, "mode__grid": [2, 3]},
        "mode.grid:",
        ({**CELLS, "mode__grid": [2, 2]}, {**CELLS, "mode__grid": [2, 3], "peers": 6}, {**CELLS, "peers": 1}),
    ),
    *(
        (
            {**CELLS, "mode__moments": "travel", "mode__codec": codec},
            "mode.codec:",
            (
                {**CELLS, "mode__codec": codec},
                {**CELLS, "mode__moments": "travel", "mode__codec": codec, "optimiser__algorithm": "sgd"},
                *({**CELLS, "mode__moments": "travel", "mode__codec": other} for other in ("raw", "bfloat16")),
            ),
        )
        for codec in ("float16", "int8")
    ),
    *(
        (
            {**CELLS, "mode__mustangs": "batch", "loss": loss},
            "mode.mustangs:",
            ({**CELLS, "mode__mustangs": "batch"}, {**CELLS, "loss": loss}),
        )
        for loss in ("hinge", "wasserstein_gp")
    ),
    *(
        (
            {**CELLS, **WASSERSTEIN, "loss": loss},
            "regularisation.weight_clip:",
            (WASSERSTEIN, {**CELLS, **WASSERSTEIN}, {**CELLS, "regularisation__weight_clip": 0, "loss": loss}),
        )
        for loss in ("non_saturating", "hinge")
    ),
    # --- data
    *(
        (
            {"data__name": data, "model__name": model},
            "model.name:",
            ({"data__name": data, "model__name": "mlp"}, {"data__name": "mnist", "model__name": model}),
        )
        for data, model in (
            *(("gaussian-ring", model) for model in ("lsgan", "dcgan", "degan")),
            ("gaussian-grid", "dcgan"),
        )
    ),
    # --- addresses
    (
        {"peers": ["redis://a", "redis://b:1:2"]},
        "peers[1]:",
        ({"peers": ["redis://a", "redis://b:1"]},),
    ),
    (
        {"peers": ["redis://a:65536"]},
        "peers[0]:",
        ({"peers": ["redis://a:65535"]},),
    ),
    (
        {"peers": ["redis:/a"]},
        "peers[0]:",
        ({"peers": ["unix:///a"]},),
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("refused", "message", "taken"), TOGETHER, ids=[row[1].partition(" ")[0] for row in TOGETHER])
def test_settings_that_do_not_fit_together(refused, message, taken):
    with pytest.raises(SettingsError) as caught:
        build(**refused)
    assert str(caught.value).startswith(message) and str(caught.value).isprintable()
    for words in taken:
        build(**words)


def test_a_password_in_an_address_that_is_none_is_not_shown():
    for url in ("redis://me:geheim@host:x", "redis://me:ge/heim@host", "redis://me:geheim@host:99999"):
        with pytest.raises(SettingsError) as caught:
            build(peers=[url])
        assert "heim" not in str(caught.value) and str(caught.value).startswith("peers[0]: its ")


# --- the file ----------------------------------------------------------------------------------


def test_the_places_of_an_experiment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    bundled = degan.settings.load("smoke")
    for name in ("smoke.yaml", "config/experiments/smoke", "config/experiments/smoke.yaml"):
        assert degan.settings.load(name) == bundled
    for name in ("elsewhere/smoke", "elsewhere/smoke.yaml", "smoke.yml"):
        with pytest.raises(UsageError, match="no experiment file"):
            degan.settings.load(name)
    # A person's own file comes before the bundled one, and so does a run folder.
    text = degan.settings.dump(bundled).replace("name: smoke", "name: mine")
    (tmp_path / "smoke.yaml").write_text(text)
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "experiment.yaml").write_text(text)
    assert {degan.settings.load(name).name for name in ("smoke.yaml", "run")} == {"mine"} and degan.settings.load(
        "smoke"
    ).name == "smoke"
    (tmp_path / "empty").mkdir()
    with pytest.raises(UsageError, match=r"no experiment file empty \(a folder without experiment.yaml\)"):
        degan.settings.load("empty")


@pytest.mark.slow
def test_a_file_of_the_largest_size_is_read(tmp_path):
    path, text = tmp_path / "large.yaml", degan.settings.dump(degan.settings.load("smoke"))
    path.write_text(text + "#" * (MAX_BYTES - len(text)))
    assert degan.settings.load(path).name == "smoke"
    path.write_text(text + "#" * (MAX_BYTES - len(text) + 1))
    with pytest.raises(SettingsError, match=f"larger than {MAX_BYTES} bytes"):
        degan.settings.load(path)


def test_the_size_of_a_file_counts_in_bytes(tmp_path):
    path, text = tmp_path / "large.yaml", degan.settings.dump(degan.settings.load("smoke"))
    comment = f"#{'é' * (MAX_BYTES // 2)}\n"
    assert len(comment) + len(text) < MAX_BYTES
    path.write_text(comment + text, encoding="utf-8")
    with pytest.raises(SettingsError, match=f"large.yaml: larger than {MAX_BYTES} bytes"):
        degan.settings.load(path)
    with pytest.raises(SettingsError, match="settings: larger than"):
        degan.settings.parse(comment + text)
    # A file that is cut inside a character is too large as well.
    path.write_text(f"{'#' * MAX_BYTES}é", encoding="utf-8")
    with pytest.raises(SettingsError, match="larger than"):
        degan.settings.load(path)


# --- a GAN or a classifier ----------------------------------------------------------------------


def classified(**more):
    return degan.settings.build(
        {"name": "small", "peers": 2, "data": {"name": "digits"}, "classifier": {"name": "mlp"}, **more}
    )


INVERSION, OWN = {"kind": "inversion"}, {"own_data": True}


@pytest.mark.parametrize(
    ("more", "line"),
    [
        ({"model": {"name": "mlp"}}, "classifier: an experiment trains a GAN or a classifier; remove model or"),
        ({"classifier": None}, "model: missing; give a GAN as model or a classifier as classifier"),
        ({"mode": {"name": "multi_discriminator"}}, "mode.name: multi_discriminator trains a GAN; give model"),
        ({"mode": {"name": "cellular"}}, "mode.name: cellular evolves GANs; give a model instead of a classifier"),
        (
            {"mode": {"name": "local", "updates": "alternating"}},
            "mode.updates:",
        ),
        ({"mode": {"name": "partial_exchange", "updates": "alternating"}}, "mode.updates:"),
        (
            {"mode": {"name": "federated", "order": "discriminator_first"}},
            "mode.order:",
        ),
        ({"mode": {"name": "one_shot"}}, "mode.by.bn:"),
        (
            {"mode": {"name": "one_shot", "by": {"kind": "generators"}, "generator": "dcgan"}},
            "mode.generator:",
        ),
        (
            {"mode": {"name": "one_shot", "by": {"kind": "generators"}, "students": [2]}},
            "mode.students:",
        ),
        (
            {"mode": {"name": "one_shot", "by": {"kind": "generators"}, "teachers": {"kind": "sample"}}},
            "mode.teachers.count:",
        ),
        (
            {"mode": {"name": "one_shot", "by": {"kind": "generators"}, "cooperate": True}},
            "mode.cooperate:",
        ),
        (
            {"mode": {"name": "one_shot", "by": {"bn": 0.0, "adam_reset": False} | INVERSION, "cooperate": True}},
            "mode.cooperate:",
        ),
        (
            {"mode": {"name": "one_shot", "by": {"bn": 0.0} | INVERSION, "cooperate": True, "student": OWN}},
            "mode.cooperate:",
        ),
        ({"loss": "hinge"}, "loss:"),
        ({"regularisation": {"r1_gamma": 1.0}}, "regularisation:"),
        (
            {"data": {"name": "gaussian-ring"}, "classifier": {"name": "resnet"}},
            "classifier.name:",
        ),
        ({"data": {"name": "movielens"}}, "classifier.name:"),
        (
            {"classifier": {"name": "matrix_factorisation"}},
            "classifier.name:",
        ),
        (
            {
                "data": {"name": "movielens", "split": {"kind": "own"}},
                "classifier": {"name": "matrix_factorisation"},
            },
            "data.split.kind:",
        ),
        (
            {"data": {"name": "digits", "split": {"kind": "people"}}},
            "data.split.kind:",
        ),
    ],
)
def test_settings_that_a_classifier_cannot_be_trained_with(more, line):
    with pytest.raises(SettingsError) as caught:
        classified(**more)
    assert str(caught.value).startswith(line) and "\n" not in str(caught.value)


@pytest.mark.parametrize("name", ["local", "partial_exchange", "federated", "gossip"])
def test_a_classifier_is_trained_in_every_mode_that_exchanges_vectors(name):
    found = classified(mode={"name": name})
    assert found.model is None and found.image_size == 28
    text = degan.settings.dump(found)
    assert "\nmodel:" not in text and degan.settings.build(degan.settings.parse(text)) == found
    agreed = degan.settings.agreed(found)
    assert agreed["classifier.name"] == "mlp" and agreed["optimiser.lr"] == 1e-3
    assert not any(key.startswith(("model", "loss", "regularisation")) for key in agreed)
    assert not {"optimiser.generator_lr", "optimiser.discriminator_lr", "optimiser.ema_decay"} & agreed.keys()


def test_the_agreement_of_gans_is_that_from_before_classifiers():
    found = degan.settings.load("smoke")
    assert found.classifier is None and "classifier" not in degan.settings.dump(found)
    assert not {"classifier", "optimiser.lr"} & degan.settings.agreed(found).keys()
