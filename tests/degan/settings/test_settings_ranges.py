"""Every setting's default and range: a value at the border is taken, and one beyond is refused by its key.

The table pins ranges and defaults independently of the schema. A new setting needs no row; a row needs its setting.
"""

import math
from typing import Any, NamedTuple

import msgspec
import pytest

import degan.settings
from degan.errors import SettingsError
from degan.settings.algorithms import library_names
from degan.settings.papers import PAPERS
from tests.support.leaves import SMALLEST, leaves, plain, read, tags

LARGEST, TINY, NAN, INF = 2**63 - 1, 5e-324, math.nan, math.inf
NEEDED = object()
NO_NUMBERS = (None, "1", True, [1])


def above(value: float) -> float:
    return math.nextafter(value, INF)


def below(value: float) -> float:
    return math.nextafter(value, -INF)


class Row(NamedTuple):
    """A default, the accepted values, and the refused values."""

    default: Any
    good: tuple = ()
    bad: tuple = ()

    def but(self, good: tuple = (), bad: tuple = ()) -> Row:
        """The row with more accepted and refused values; values that are accepted now leave the refused ones."""
        kept = tuple(value for value in self.bad if not any(same(value, one) for one in good))
        return Row(self.default, self.good + good, kept + bad)


def same(one: Any, other: Any) -> bool:
    return type(one) is type(other) and (one == other or (one != one and other != other))


def whole(default: Any, least: int, most: int = LARGEST) -> Row:
    return Row(default, (least, most), (least - 1, most + 1, 1.5, *NO_NUMBERS))


def real(default: Any, good: tuple, bad: tuple) -> Row:
    return Row(default, good, (*bad, NAN, INF, -INF, *NO_NUMBERS))


def words(default: Any, *some: str) -> Row:
    return Row(default, some, ("nosuch", "", some[0].upper(), 1, None, True))


def switch(default: bool) -> Row:
    return Row(default, (True, False), (0, 1, "true", None))


WIDTH = (1, 16384)
RATE = ((TINY, 1e6), (0.0, -TINY, above(1e6)))
WEIGHT = ((0.0, 1e6), (-TINY, above(1e6)))
FRACTION = ((0.0, below(1.0)), (-TINY, 1.0))
SHARE = ((TINY, 1.0), (0.0, above(1.0)))
SECONDS = ((TINY, 1e7), (0.0, -TINY, above(1e7)))
LEADERS = whole(None, 1, 4).but((None, [1], [3, 0], [0, 1, 2, 3]), ([], [4], [-1], [1, 1], [0.5]))
ROBUST = ("mean", "clipped_mean", "median", "trimmed_mean", "centered_clip")
NO_SUM = words("mean", *ROBUST).but((), ("sum",))

TABLE = {
    "name": Row(NEEDED, ("a", "9", "a" * 64, "a.b-c_D"), ("", "a" * 65, ".a", "-a", "a/b", "a b", "ä", 5, None)),
    "seed": whole(1, 0),
    "peers": whole(1, 1).but((["redis://a"], ["rediss://a:1", "unix:///x"]), ([], [""], ["a:1"], ["http://a"])),
    "connect_timeout_s": real(30.0, *SECONDS),
    "capture": Row("auto", ("auto", True, False), ("true", 1, None)),
    "device": Row("auto", ("auto", "cpu", "cuda", "cuda:0", "cuda:9999"), ("", "cuda:", "cuda:10000", "gpu", "CPU", 1)),
    "conditional": switch(False),
    "class_statistics": switch(False),
    "keep_local": Row((), (["discriminator", "*.bn*"], []), ("discriminator", [1], None)),
    "data.name": words(
        *(NEEDED, "digits", "mnist", "fashion-mnist", "cifar10", "femnist", "folder"),
        *("gaussian-ring", "gaussian-grid", "movielens", "own"),
    ),
    "data.root": Row(None, (None, "x"), (1, True, [])),
    "data.download": switch(False),
    "data.validation": Row(0.0, (0.0, 0.1, 0.5), (-0.1, 0.6, None, "x")),
    "data.batch_size": whole(32, 1),
    "data.num_workers": Row(None, (None, 0, 256), (-1, 257, 1.5)),
    "data.prefetch_factor": Row(None, (None, 1, 256), (0, 257, 1.5)),
    "data.classes": Row((), (["a", "b"], [0, 1], []), ("a", ["a", "a"], [1, "1"], [""], [True], None)),
    "data.channels": Row(None, (None, 1, 3), (0, 2, "1", True)),
    "data.plane": Row(None, (None, "axial", "coronal", "sagittal"), ("oblique", 1)),
    "data.fit": Row("crop", ("crop", "pad", "stretch"), ("centre", None)),
    "data.aspect": Row(None, (None, 0.01, 100.0), (0, 101, "3:2")),
    "data.per_site": Row((), ([], ["window", "plane"]), (["size"], "window")),
    "data.extra_images": Row(
        (), ([], ["localisers", "screens", "secondary_captures", "masks", "burned_in_text"]), (["x"], "masks")
    ),
    "data.size": whole(None, 4, 1024).but((None,)),
    "data.window": Row(None, (None, [-1000.0, 400.0]), ([40, 40], [40, -400], [1], [0, INF], 400)),
    **dict.fromkeys(
        ("data.group_by", "data.label_file", "data.label_column", "init_from"), Row(None, (None, "x"), ("", 1, []))
    ),
    **dict.fromkeys(("data.file_column", "data.part_column"), Row(None, (None, "x"), ("", 1, []))),
    "data.skip_unreadable": Row(False, (False, True), ("x", None)),
    "data.train_on_all": Row(False, (False, True), ("x", None)),
    "data.archives": Row(None, (None, "shards", "classes"), ("x", 1)),
    "data.zip_encoding": Row(None, (None, "gbk", "utf-8"), ("", "chinese-ish", "hex", "utf-16", 1)),
    "data.exclude": Row((), ([], ["a", "*_b.png"]), ("a", [""], [1], None)),
    "data.masks": Row(None, (None, [], ["a", "*_b.png"]), ("a", [""], [1])),
    "data.part_folders": Row(
        None, (None, {}, {"train": "a", "valid": "b", "test": "c"}), ({"test": "a"}, {"train": "a", "x": "b"}, ["a"])
    ),
    "data.label_map": Row({}, ({"a": "b", 0: 1, "c": None},), (["a"], {"a": ["b"]}, None)),
    "data.split[classes].groups": Row(
        NEEDED, ([[0]], [[LARGEST]], [[0]] * 5), ([], [[]], [[-1]], [[LARGEST + 1]], [0], None)
    ),
    "data.split[dirichlet].alpha": real(0.5, *RATE),
    "data.split[dirichlet].min_samples": whole(10, 1),
    "data.split[shards].per_worker": whole(2, 1),
    "data.split[fegan].magic_num": whole(None, 1, 10**9).but((None,)),
    "data.split[fegan].ramp": whole(200, 1, 10**6),
    "data.split[fegan].min_samples": whole(10, 1),
    "data.split[mixed].even": real(0.5, (0.0, 1.0), (-TINY, above(1.0))),
    "data.split[sample].fraction": real(0.25, *SHARE),
    "model[lsgan].latent": whole(100, *WIDTH),
    "model[lsgan].image_size": Row(32, (32, 64), (31, 33, 128, "32", 32.5, None)),
    "model[lsgan].norm_eps": real(0.8, *RATE),
    "model[dcgan].latent": whole(64, *WIDTH),
    "model[dcgan].width": whole(32, *WIDTH),
    "model[dcgan].image_size": Row(32, (32, 64), (31, 33, 128, "32", 32.5, None)),
    "model[mlp].latent": whole(64, *WIDTH),
    "model[mlp].hidden": whole(256, *WIDTH),
    "model[mlp].image_size": whole(28, 4, 256),
    "model[degan].latent": whole(100, *WIDTH),
    "model[degan].image_size": Row(28, (28,), (27, 29, 32, "28", None)),
    "model[projected].latent": whole(64, *WIDTH),
    "model[projected].width": whole(16, *WIDTH),
    "model[projected].head_width": whole(64, *WIDTH),
    "model[projected].image_size": Row(32, (32, 64, 128, 256, 512), (16, 1024, "32", None)),
    "model[projected].features": Row("timm/resnet18.a1_in1k", ("a/b",), ("resnet18", "../b", "a/b/c", 1, None)),
    "model[resnet].latent": whole(128, *WIDTH),
    "model[resnet].width": whole(64, *WIDTH),
    "model[resnet].image_size": Row(32, (32, 64, 128), (16, 256, "32", None)),
    "model[own].latent": whole(64, *WIDTH),
    "model[own].image_size": whole(32, 4, 1024),
    "classifier[own].image_size": whole(32, 4, 1024),
    "classifier[task].image_size": whole(32, 4, 1024),
    "classifier[task].adversarial": switch(False),
    "classifier[gn_lenet].image_size": whole(28, 8, 256),
    "classifier[cnn].image_size": whole(28, 4, 256),
    "classifier[pretrained].image_size": whole(64, 16, 512),
    "classifier[pretrained].features": Row("timm/resnet18.a1_in1k", ("a/b",), ("resnet18", "../b", 1, None)),
    "classifier[pretrained].shrinkage": Row(0.1, (1e-6, 1.0), (0.0, 1.1, "x", None)),
    "classifier[pretrained].fine_tune": switch(False),
    "classifier[resnet].depth": Row(8, (8, 10, 14, 18, 20, 32, 34, 44, 56), (7, 9, 26, 62, "8", 8.5, None)),
    "classifier[resnet].width": whole(16, 8, 1024).but((), (12,)),
    "classifier[resnet].norm": words("group", "group", "batch"),
    "classifier[resnet].image_size": whole(32, 8, 256),
    "classifier[logistic].image_size": whole(28, 4, 256),
    "classifier[matrix_factorisation].factors": whole(20, *WIDTH),
    "classifier[mlp].hidden": whole(256, *WIDTH),
    "classifier[mlp].image_size": whole(28, 4, 256),
    "loss": words("non_saturating", "non_saturating", "least_squares", "hinge", "wasserstein_gp", "own"),
    "regularisation.r1_gamma": real(0.0, *WEIGHT),
    "regularisation.r1_every": whole(0, 0, 10**6),
    "regularisation.spectral_norm": switch(False),
    "regularisation.augment": Row(
        (), (["color"], ["cutout", "translation", "color"], []), ("color", ["colour"], [1], None, 0)
    ),
    "regularisation.gradient_penalty": real(10.0, *WEIGHT),
    "regularisation.reconstruction": real(0.0, *WEIGHT),
    "model[projected].pixel_head": whole(0, 0, 100),
    "regularisation.warm_start": whole(0, 0),
    "regularisation.reconstruction_fades_after": whole(0, 0),
    "regularisation.frechet": real(0.0, *WEIGHT),
    "regularisation.augment_target": real(0.0, *FRACTION),
    "model[projected].class_gain_fades_after": whole(0, 0),
    "optimiser.decay_after": whole(0, 0),
    "optimiser.ema_ramp": real(0.0, *FRACTION),
    "model[projected].noise": switch(False),
    "model[projected].fine_head": switch(False),
    "model[projected].self_modulation": switch(False),
    "model[projected].two_stages": switch(False),
    "model[projected].min_width": whole(8, 1, 16384),
    "model[projected].grown_from": Row((), ([], [32], [32, 64]), ([48], 32, None)),
    "model[dcgan].grown_from": Row((), ([], [32]), ([64], 32, None)),
    "model[projected].depth": Row(1, (1, 2), (0, 3, "two", None)),
    "model[projected].scales": Row(3, (3, 4, 5), (2, 6, "four", None)),
    "model[projected].class_gain": real(1.0, *RATE),
    "mode[multi_discriminator].own_classes": switch(False),
    "regularisation.weight_clip": real(0.0, *WEIGHT),
    "optimiser.algorithm": words("adam", "adam", "adamw", "sgd"),
    "optimiser.weight_decay": real(None, *WEIGHT).but((None,)),
    "optimiser.momentum": real(0.0, *FRACTION),
    "optimiser.lr_scale": real(1.0, *RATE),
    "optimiser.refresh_every": whole(10, 1, 10_000),
    "optimiser.refresh_delay": whole(0, 0, 9),
    "optimiser.lr": real(1e-3, *RATE),
    "optimiser.generator_lr": real(2e-4, *RATE),
    "optimiser.discriminator_lr": real(2e-4, *RATE),
    "optimiser.betas": Row(
        (0.5, 0.999),
        ([0.0, 0.0], [below(1.0), below(1.0)]),
        ([1.0, 0.5], [0.5, 1.0], [-TINY, 0.5], [0.5, -TINY], [0.5], [0.5] * 3, [NAN, 0.5], 0.5, None),
    ),
    "optimiser.schedule": words(None, "linear", "cosine", "late_linear").but((None,)),
    "optimiser.warm_up": Row(0, (0, 1999), (-1, 2000, 1.5, *NO_NUMBERS)),
    "optimiser.clip": real(0.0, *WEIGHT),
    "optimiser.mixed_precision": Row(False, (True, False, "bfloat16", "float16"), ("fp16", 16, None)),
    "optimiser.accumulate": whole(1, 1),
    "discriminator_steps": whole(1, 1, 1000),
    "optimiser.ema_decay": real(0.999, *FRACTION),
    "mode[local].updates": words("simultaneous", "simultaneous", "alternating"),
    "mode[partial_exchange].parts": whole(4, 1, 1024).but(("auto",), ("Auto",)),
    "mode[partial_exchange].slack": whole(2, 0).but((None,)),
    "mode[partial_exchange].codec": words(
        "float16", "raw", "float16", "bfloat16", "int8", "int8_zstd", "topk", "sign"
    ).but((), ("rank3",)),
    "mode[partial_exchange].topk_fraction": real(0.01, *SHARE),
    "mode[partial_exchange].rounding": words("nearest", "nearest", "stochastic"),
    "mode[partial_exchange].exchange": words("parameters", "gradients", "parameters"),
    "mode[partial_exchange].own": words("immediate", "immediate", "delayed", "lookahead"),
    "mode[partial_exchange].reduce": words("mean", *ROBUST, "sum"),
    "mode[partial_exchange].byzantine": whole(1, 0),
    "mode[partial_exchange].updates": words("simultaneous", "simultaneous", "alternating"),
    "mode[streaming_diloco].parts": whole(4, 1, 1024).but((), ("auto",)),
    "mode[streaming_diloco].slack": whole(2, 0),
    "mode[streaming_diloco].local_steps": whole(25, 1),
    "mode[streaming_diloco].outer_lr": real(1.0, *RATE),
    "mode[streaming_diloco].outer_momentum": real(0.5, *FRACTION),
    "mode[federated].leaders": LEADERS,
    "mode[federated].leader_trains": switch(True),
    "mode[federated].standby": whole("on_demand", 1).but(("on_demand",), ("never", None)),
    "mode[federated].fraction": real(0.5, *SHARE),
    "mode[federated].cohort": whole(None, 1, 4).but((None,)),
    "mode[federated].sampling": words("uniform", "uniform", "balanced"),
    "mode[federated].share_histograms": switch(True),
    "mode[federated].local_steps": whole(50, 1),
    "mode[federated].order": words("generator_first", "generator_first", "discriminator_first"),
    "mode[federated].weighting": words("size", "uniform", "size", "kl", "work"),
    "mode[federated].scheme": words("exp", "exp", "linear", "dirac"),
    "mode[federated].sign": words("divergent_less", "divergent_less", "as_released"),
    "mode[federated].optimiser_state": words("keep", "keep", "reset", "average"),
    "mode[federated].quorum": real(0.5, *SHARE),
    "mode[federated].deadline.floor_s": real(10.0, *SECONDS),
    "mode[federated].deadline.ceiling_s": Row(None, (None, 10.0, 300.0, 1e7), (below(10.0), above(1e7), "x")),
    # Its other values are for algorithms that count the steps.
    "mode[federated].local_time_s": Row(None, (None, 5.0), (0.0, "x")),
    "mode[federated].codec": words("raw", "raw", "float16", "bfloat16").but((), ("int8", "topk", "sign")),
    "mode[federated].reduce": NO_SUM,
    "mode[federated].byzantine": whole(1, 0),
    "mode[federated].stragglers.fraction": real(0.0, *FRACTION),
    "mode[federated].stragglers.local_steps": whole("half", 1).but(("half",), ("all",)),
    "mode[multi_discriminator].leaders": LEADERS,
    "mode[multi_discriminator].leader_trains": switch(True),
    "mode[multi_discriminator].batches": whole(1, 1, 4).but(("log",), ("Log",)),
    "mode[multi_discriminator].discriminator_steps": whole(1, 1),
    "mode[multi_discriminator].swap_every": real(None, *WEIGHT).but((None,)),
    "mode[multi_discriminator].swap_optimiser": switch(True),
    "mode[multi_discriminator].state_every": whole(100, 1),
    "mode[multi_discriminator].quorum": real(0.5, *SHARE),
    "mode[multi_discriminator].deadline.floor_s": real(10.0, *SECONDS),
    "mode[multi_discriminator].deadline.ceiling_s": Row(None, (None, 10.0, 300.0, 1e7), (below(10.0), above(1e7), "x")),
    "mode[multi_discriminator].codec": words("float16", "raw", "float16", "bfloat16", "int8").but((), ("topk", "sign")),
    "mode[multi_discriminator].feedback_codec": words("float16", "raw", "float16", "bfloat16", "int8").but(
        (), ("topk",)
    ),
    "mode[multi_discriminator].reduce": NO_SUM,
    "mode[multi_discriminator].byzantine": whole(1, 0),
    "mode[gossip].weights": words("metropolis", "metropolis", "uniform"),
    "mode[gossip].local_steps": whole(1, 1),
    "mode[gossip].averaging_rounds": whole(1, 1),
    "mode[gossip].gossip": words("plain", "plain", "chebyshev"),
    "mode[gossip].slack": whole(0, 0).but((None,)),
    "mode[gossip].codec": words("raw", "raw", "float16", "bfloat16", "int8").but((), ("topk", "sign")),
    **{f"mode[gossip].share[{kind}].fraction": real(0.1, *SHARE) for kind in ("topk", "random", "choco")},
    "mode[gossip].share[wavelet].fractions": Row(
        (0.1, 0.15, 0.2, 0.25, 0.3, 0.4, 1.0), ([0.5], [1.0, 0.1]), ([], [0.0], [1.1], 0.5)
    ),
    "mode[gossip].share[choco].step_size": real(0.2, *SHARE),
    "mode[gossip].updates": words("simultaneous", "simultaneous", "alternating"),
    "mode[gossip].graph[torus].shape": Row(None, (None, [1, 4], [2, 2]), ([0, 4], [4], "2x2", 4)),
    "mode[gossip].graph[regular].degree": whole(4, 1),
    "mode[gossip].graph[regular].dynamic": switch(False),
    "mode[gossip].graph[regular].seed": whole(None, 0).but((None,)),
    "mode[gossip].graph[small_world].degree": whole(4, 1),
    "mode[gossip].graph[small_world].p": real(0.1, *FRACTION),
    "mode[gossip].graph[small_world].dynamic": switch(False),
    "mode[gossip].graph[small_world].seed": whole(None, 0).but((None,)),
    "mode[gossip].graph[erdos_renyi].p": real(0.5, *SHARE),
    "mode[gossip].graph[erdos_renyi].dynamic": switch(False),
    "mode[gossip].graph[erdos_renyi].seed": whole(None, 0).but((None,)),
    "mode[gossip].graph[epidemic].degree": whole(4, 1),
    "mode[gossip].graph[epidemic].seed": whole(None, 0).but((None,)),
    "mode[gossip].graph[file].path": Row(NEEDED, ("x",), (None, 1, [])),
    **{
        f"mode[gossip].noise[{kind}].{key}": row
        for kind in ("gaussian", "muffliato", "zip", "anticorrelated")
        for key, row in {
            "std": real(NEEDED, (TINY, 1e6), (0.0, -TINY, above(1e6))),
            "clip": real(0.0, *WEIGHT),
            "seed": whole(None, 0).but((None,)),
        }.items()
    },
    "mode[gossip].noise[zip].own_noise": switch(False),
    "mode[gossip].dropout.rate": real(0.0, *FRACTION),
    "mode[gossip].dropout.correlation": real(0.0, *FRACTION),
    # Not above run.steps.
    "mode[gossip].record.every": whole(0, 0, 2000),
    "mode[gossip].record.workers": whole("all", 1, 4).but(("all",), ("All",)),
    "mode[cellular].grid": Row(None, (None, [1, 4], [2, 2]), ([0, 4], [4], [3, 1], "2x2", 4)),
    "mode[cellular].neighbourhood": words("von_neumann", "von_neumann", "moore", "ring", "none"),
    "mode[cellular].radius": whole(1, 1),
    "mode[cellular].population": whole(1, 1),
    "mode[cellular].batches": whole(100, 0),
    "mode[cellular].slack": whole(None, 0).but((None,)),
    "mode[cellular].absent": words("keep", "keep", "drop"),
    "mode[cellular].fitness": words("mean", "mean", "worst", "best"),
    "mode[cellular].fitness_samples": whole(100, 1),
    "mode[cellular].selection": words("tournament", "tournament", "none"),
    "mode[cellular].tournament": whole(2, 1),
    "mode[cellular].opponents": words("selected", "selected", "neighbourhood"),
    "mode[cellular].replacement": words("elitist", "elitist", "comma", "plus"),
    "mode[cellular].skip": whole(0, 0),
    "mode[cellular].training[mutation].sigma": real(0.01, *RATE),
    "mode[cellular].training[mutation].probability": real(1.0, *SHARE),
    "mode[cellular].training[mutation].order": words("alternating", "alternating", "parallel"),
    "mode[cellular].training[es].sigma": real(0.01, *RATE),
    "mode[cellular].training[es].pairs": whole(20, 1),
    "mode[cellular].mutation_probability": real(0.5, (0.0, 1.0), (-TINY, above(1.0))),
    "mode[cellular].mutation_alpha": real(1e-4, *WEIGHT),
    "mode[cellular].mustangs": words("off", "off", "batch", "creation"),
    "mode[cellular].alike": switch(False),
    "mode[cellular].moments": words("stay", "stay", "travel"),
    "mode[cellular].codec": words("float16", "raw", "float16", "bfloat16", "int8").but((), ("topk", "sign")),
    "mode[cellular].mixture.when": words("generation", "generation", "end", "never"),
    "mode[cellular].mixture.sigma": real(0.01, *RATE),
    "mode[cellular].mixture.generations": whole(500, 0),
    "mode[cellular].mixture.samples": whole(1000, 1),
    "mode[one_shot].students": Row("all", ("all", [0], [3, 1]), ("none", [], [4], [-1], 2, None)),
    "mode[one_shot].codec": words("float16", "raw", "float16", "int8").but((), ("bfloat16", "topk")),
    "mode[one_shot].share_histograms": switch(True),
    "mode[one_shot].quorum": real(0.5, *SHARE),
    "mode[one_shot].deadline_s": Row(None, (None, TINY, 3600.0, 1e7), (0.0, -TINY, above(1e7), "x")),
    "mode[one_shot].cooperate": switch(False),
    "mode[one_shot].generator": words("mlp", "mlp", "dcgan"),
    "mode[one_shot].by[inversion].preset": words("custom", "custom", "paper", "small"),
    "mode[one_shot].by[inversion].updates": whole(None, 1).but((None,)),
    "mode[one_shot].by[inversion].lr": real(None, *RATE).but((None,)),
    "mode[one_shot].by[inversion].tv": real(None, *WEIGHT).but((None,)),
    "mode[one_shot].by[inversion].l2": real(None, *WEIGHT).but((None,)),
    "mode[one_shot].by[inversion].bn": real(None, *WEIGHT).but((None,)),
    "mode[one_shot].by[inversion].compete": real(10.0, *WEIGHT),
    "mode[one_shot].by[inversion].js": words("released", "released", "true"),
    "mode[one_shot].by[inversion].jitter": whole(2, 0),
    "mode[one_shot].by[inversion].adam_reset": switch(True),
    "mode[one_shot].by[inversion].keep": words("best", "best", "last"),
    "mode[one_shot].by[inversion].start": words("noise", "noise", "generator"),
    "mode[one_shot].teachers[cycle].mask": switch(True),
    "mode[one_shot].teachers[sample].count": whole(3, 1, 4),
    "mode[one_shot].teachers[sample].class_weights": words("none", "none", "within", "across"),
    "mode[one_shot].student.epochs": whole(300, 1),
    "mode[one_shot].student.epoch_steps": whole(195, 1),
    "mode[one_shot].student.batch": whole(256, 2, 65536),
    "mode[one_shot].student.first_batches": whole(50, 1),
    "mode[one_shot].student.new_batches": whole(2, 0),
    "mode[one_shot].student.lr": real(0.1, *RATE),
    "mode[one_shot].student.momentum": real(0.9, *FRACTION),
    "mode[one_shot].student.weight_decay": real(5e-4, *WEIGHT),
    "mode[one_shot].student.drops": Row((150, 250), ([], [1], [5, 9]), ([0], 3, ["a"], None)),
    "mode[one_shot].student.labels": words("hard", "hard", "soft"),
    "mode[one_shot].student.temperature": real(4.0, *RATE),
    "mode[one_shot].student.ensemble": words("counts", "counts", "uniform", "learned"),
    "mode[one_shot].student.augment": words("crop_and_flip", "crop_and_flip", "crop", "none"),
    "mode[one_shot].student.own_data": switch(False),
    "mode[one_shot].student.class_weights": Row(None, (None, [1.0, 0.0]), ([-1.0], ["a"], 3)),
    "bus.lease_s": real(30.0, (1.0, 1e6), (below(1.0), above(1e6))),
    "bus.replay_bytes": whole(None, 0).but((None,)),
    "bus.unbounded_backlog": whole(64, 1),
    "bus.finish_timeout_s": real(60.0, *SECONDS),
    "bus.keep_result_h": real(72.0, *WEIGHT),
    "bus.stall_timeout_s": real(600.0, *SECONDS),
    "bus.begin_with": whole(None, 1, 4).but((None,)),
    "bus.min_peers": whole(0, 0, 3),
    "bus.on_isolation": words("stop", "stop", "go_on", "wait"),
    "bus.norm_gate": real(10.0, (0.0, 1.0, 1e6), (TINY, below(1.0), -TINY, above(1e6))),
    "bus.offences": whole(10, 0),
    "bus.threads": whole(None, 1).but((None,)),
    "bus.share": real(1.0, (1.0,), (-TINY, above(1e6))),
    "bus.max_workers": whole(None, 4, 256).but((None,)),
    "privacy.secure_sum": whole(None, 3, 4).but((None, "all"), ("some",)),
    "privacy.change_range": real(8.0, (1e-6, 1e6), (below(1e-6), above(1e6))),
    "privacy.value_range": real(2.0**30, (1.0, 1e18), (below(1.0), above(1e18))),
    "privacy.identities": Row((), ([], ["-".join(["0a1b"] * 8)]), ("x", ["0a1b"], [1], None)),
    "privacy.epsilon": Row(None, (None, 0.01, 1000.0), (below(0.01), above(1000.0), "x")),
    "privacy.delta": real(1e-5, (1e-15, 0.01), (0.0, above(0.01))),
    "privacy.budget": Row(None, (None, 0.01, 1000.0), (below(0.01), above(1000.0), "x")),
    "privacy.colluders": whole(None, 1, 3).but((None,)),
    "privacy.tick_s": real(0.2, (0.0, 3600.0), (-TINY, above(3600.0))),
    "model[private].image_size": Row(32, (32,), (64, "32", None)),
    "model[private].features": Row("timm/resnet18.a1_in1k", ("a/b",), ("resnet18", 1, None)),
    "model[private].symmetry": words("none", "none", "mirror", "dihedral"),
    "model[private].refine_steps": whole(200, 0, 2000),
    "classifier[private].image_size": whole(64, 16, 512),
    "classifier[private].features": Row("timm/resnet18.a1_in1k", ("a/b",), ("resnet18", 1, None)),
    "script.arguments": Row((), (["--lr", "1"], []), ("x", [1], None)),
    "script.ranks": whole(1, 1, 1024),
    "script.sets_steps": Row(False, (True, False), (1, "x", None)),
    "script.defaulted": Row((), (["mode.weighting"], []), ("x", [1], None)),
    "security.folder": Row(None, (None, "x"), (1, True, [])),
    "security.inputs": Row(None, (None, "x"), (1, True, [], "a b")),
    "security.secret": Row(None, (None, "x"), (1, True, [])),
    "security.study": Row(None, (None, "x"), (1, True, [], "a b")),
    "run.steps": whole(2000, 1),
    "run.log": Row((), (["tensorboard"], ["mlflow", "wandb"], []), ("wandb", ["tensorflow"], [1], None, 0)),
    "run.log_every": whole(10, 1),
    "run.evaluate_every": whole(500, 0),
    "run.evaluate_samples": whole(None, 64).but((None,)),
    "run.metrics": Row((), (["kid"], ["density_cover", "precision_recall"], []), ("kid", ["fid"], [1], None, 0)),
    "run.snapshot_every": whole(500, 0),
    "run.checkpoint_every": whole(None, 0).but((None,)),
    "run.keep_checkpoints": whole(3, 1),
    "run.keep_best": switch(True),
    "run.minutes": Row(None, (None, 0.5, 9.0), (0, -1)),
    "run.epochs": Row(None, (None, 0.5, 9.0), (0, -1)),
    "run.target": Row(None, (None, -1.0, 0.0, 0.9), (1e19,)),
    "run.patience": Row(None, (None, 1, 9), (0, 1.5)),
    "run.evaluate_batch_size": Row(None, (None, 1, 64), (0, 1.5)),
    "run.measure_snapshots": switch(False),
    "run.evaluate_reals": Row(1024, (64, 4096), (63, 4097, None)),
    "run.keep_snapshots_mb": Row(500, (0, 1, 10**6), (-1, 1.5)),
    "run.record": switch(False),
    "run.baseline": switch(False),
    "run.personal": switch(False),
    "run.share_verdict": switch(False),
    "run.share_curves": switch(False),
    "run.share_classes": switch(False),
}
# The structs that a block may be, with settings of their own or without.
KINDS = {
    "mode": (
        *("local", "partial_exchange", "streaming_diloco", "federated", "multi_discriminator"),
        *("gossip", "cellular", "one_shot"),
    ),
    "mode[gossip].graph": (
        *("ring", "torus", "complete", "star", "regular", "small_world", "erdos_renyi", "exponential"),
        *("one_peer_exponential", "epidemic", "file"),
    ),
    "mode[gossip].noise": ("none", "gaussian", "muffliato", "zip", "anticorrelated"),
    "mode[gossip].share": ("full", "topk", "random", "wavelet", "choco"),
    "mode[cellular].training": ("gradient", "mutation", "es"),
    "mode[one_shot].by": ("inversion", "generators"),
    "mode[one_shot].teachers": ("cycle", "sample"),
    "model": ("lsgan", "dcgan", "mlp", "degan", "resnet", "projected", "private", "own"),
    "classifier": (
        "gn_lenet",
        "cnn",
        "resnet",
        "pretrained",
        "private",
        "logistic",
        "mlp",
        "matrix_factorisation",
        "own",
        "task",
        "script",
    ),
    "data.split": ("iid", "classes", "dirichlet", "shards", "fegan", "mixed", "people", "all", "sample", "own"),
}
# The kind of a block that a file leaves out.
USUAL = {
    "mode": "partial_exchange",
    "mode[gossip].graph": "exponential",
    "mode[gossip].noise": "none",
    "mode[gossip].share": "full",
    "mode[cellular].training": "gradient",
    "mode[one_shot].by": "inversion",
    "mode[one_shot].teachers": "cycle",
    "data.split": "iid",
}


def test_every_row_has_its_setting():
    assert leaves().keys() >= TABLE.keys()
    assert {f"{block}[{kind}]" for block, kinds in KINDS.items() for kind in kinds} >= tags()


@pytest.mark.slow
def test_every_default_is_as_written_here():
    found = {}
    for path in TABLE:
        leaf = leaves()[path]
        data = plain(path)
        if path in SMALLEST:
            del data[path]
        found[path] = NEEDED if leaf.default is msgspec.NODEFAULT else read(degan.settings.build(data), path)
    wrong = {path: value for path, value in found.items() if not same(value, TABLE[path].default)}
    assert wrong == {}


@pytest.mark.slow
def test_a_value_at_the_border_is_taken_as_it_is():
    wrong = {}
    for path, value in ((path, value) for path, row in TABLE.items() for value in row.good):
        try:
            found = read(degan.settings.build(plain(path, value)), path)
        except SettingsError as error:
            found = error
        if not same(list(found) if isinstance(found, tuple) else found, value):
            wrong[path] = value, found
    assert wrong == {}


@pytest.mark.slow
def test_a_value_beyond_the_border_is_refused_by_its_key():
    wrong = {}
    for path, value in ((path, value) for path, row in TABLE.items() for value in row.bad):
        key = leaves()[path].key
        # Two settings of one block that do not fit together are named by the block.
        keys = (key, key.rpartition(".")[0]) if ".deadline." in key else (key,)
        try:
            found = read(degan.settings.build(plain(path, value)), path)
        except SettingsError as error:
            found = str(error)
            if found.startswith(tuple(f"{one}{end}" for one in keys for end in (":", "["))):
                continue
        wrong[path] = value, found
    assert wrong == {}


@pytest.mark.parametrize("block", KINDS)
def test_the_kinds_of_a_block(block):
    for kind in KINDS[block]:
        assert read(degan.settings.build(plain(f"{block}[{kind}].x")), block).__struct_config__.tag == kind
    with pytest.raises(SettingsError) as caught:
        degan.settings.build(plain(f"{block}[nosuch].x"))
    known = str(caught.value).partition("known: ")[2].split(", ")
    assert sorted(known) == sorted([*KINDS[block], *([*library_names(), *PAPERS] if block == "mode" else ())])


@pytest.mark.parametrize("block", USUAL)
def test_the_kind_of_a_block_that_is_left_out(block):
    assert read(degan.settings.build(plain(block)), block).__struct_config__.tag == USUAL[block]
