"""The plan for imagined machines and datasets: it uses the machine, partitions, and keeps its time."""

import itertools
import math

import pytest
from msgspec.structs import replace

from degan.errors import UsageError
from degan.planning.inputs import Machine, StepCosts
from degan.planning.length import START_S, STEP_S
from degan.settings.schema.models import DINOV2, EFFICIENTNET, RESNET
from degan.utils.durations import duration
from launch.local.plan import needs_of
from peers.doctor.link import Link
from tests.support.plans import FAR, GPU, LOOPBACK, MACHINES, NEAR, Speed, hosts, images, planned

POINTS = {"data": {"name": "gaussian-ring"}, "dataset": images(kind=None)}


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("name", MACHINES)
@pytest.mark.parametrize("kind", ["photos", "drawings"])
def test_every_plan_uses_the_machine_and_partitions_and_a_longer_one_is_larger(name, kind):
    machine = MACHINES[name]
    team = hosts(4) if "hosts" in name else ()
    for count in (200, 100_000):
        short, long = (planned(machine, images(count, 512, kind), hosts=team, minutes=one)[0] for one in (10, 600))
        for settings in (short, long):
            mode = settings.mode
            if machine.gpus:
                assert settings.workers == (len(team) or machine.gpus)
            else:
                assert machine.cores % needs_of(settings).shares_cores <= 1 < settings.workers
            assert settings.workers == 1 or (not mode.local_time_s and mode.parts > 1 and mode.slack > 0)
            assert settings.regularisation.augment or count > 200
        assert long.image_size >= max(64, short.image_size) and long.model.width >= short.model.width
        if (kind, name) == ("photos", "2 cores"):
            # The short plan already has batches of 16, so the time goes into the size and the width.
            sizes = [(one.image_size, one.model.width, one.data.batch_size) for one in (short, long)]
            assert sizes == [(64, 32, 16), (256, 64, 16)]
        elif kind == "photos" and machine.gpus:
            # The short plan already fills the GPU.
            assert long.data.batch_size >= 32 and short.data.batch_size >= 16
        else:
            assert long.data.batch_size > short.data.batch_size or short.workers * short.data.batch_size > 64
        schedule = "two_stages" if long.has_two_stages else short.optimiser.schedule
        assert long.optimiser == replace(short.optimiser, schedule=schedule)


@pytest.mark.parametrize(
    ("cores", "count", "options", "team"),
    [
        (1, 4000, {}, "1 worker of 1 thread"),
        (12, 4000, {}, "6 workers of 2 threads"),
        (16, 4000, {}, "8 workers of 2 threads"),
        (16, 200, {}, "4 workers of 4 threads"),
        (16, 4000, {"workers": 1}, "1 worker of 16 threads"),
        (16, 4000, {"mode": "fegan"}, "2 workers of 8 threads"),
        (16, 4000, {"hosts": hosts(2) * 2}, "4 workers of 8 threads"),
    ],
)
def test_the_workers_divide_the_cores(cores, count, options, team):
    assert team in planned(Machine(cores, Speed()), images(count), **options)[1]


def test_a_captured_step_gets_late_eigenvectors_passes_and_its_true_number_of_steps():
    class Captured(Speed):
        def step(self, settings, threads):
            return StepCosts(0.005, 1e-4, 1e-4, 1_800_000, refresh_s=0.2)

    speed = Captured(features_s=0.001)
    alone, _ = planned(Machine(8, speed, (LOOPBACK,), "cuda", 1), minutes=10)
    assert (alone.optimiser.refresh_every, alone.optimiser.refresh_delay, alone.run.log_every) == (70, 69, 100)
    assert alone.recipe_steps == pytest.approx(60 * alone.recipe_minutes / 0.005, rel=0.1)

    # Even on one machine, the host needs longer for a part than the GPU for a step.
    team, _ = planned(Machine(32, speed, (LOOPBACK,), "cuda", 4), minutes=10)
    assert 2 <= team.mode.local_time_s / 0.005 <= 5
    assert planned(Machine(2, speed, (LOOPBACK,)), minutes=10)[0].optimiser.refresh_every == 10


def test_a_mac_is_offered_its_gpu_and_gets_one_worker_on_it():
    assert "--device mps" in planned(MACHINES["a Mac"])[1]
    settings, _ = planned(Machine(10, GPU, device="mps", gpus=1), device="mps")
    assert (settings.device, settings.workers) == ("mps", 1)


@pytest.mark.parametrize(
    ("workers", "minutes", "size", "width", "batch"),
    [
        (1, 2, 64, 16, 4),
        (1, 4, 64, 16, 8),
        (1, 10, 64, 32, 16),
        (4, 1, 64, 16, 4),
        (4, 6, 64, 32, 8),
        (1, 10, 128, 16, 8),
        (1, 60, 128, 32, 16),
    ],
)
def test_minutes_on_a_core_buy_a_wider_generator_and_a_larger_batch(workers, minutes, size, width, batch):
    settings, _ = planned(Machine(workers, Speed()), workers=workers, minutes=minutes, size=size)
    assert (settings.model.width, settings.data.batch_size) == (width, batch)


def test_the_epochs_that_share_the_discriminator_are_those_of_the_final_batch():
    # With batches of 4, a worker would see its 2,000 images only nine times.
    settings, _ = planned(Machine(2, Speed(0.1, 0.001)), minutes=10.4, size=64)
    assert settings.data.batch_size == 16 and not settings.has_local_discriminator


@pytest.mark.parametrize(("count", "is_shared"), [(7400, False), (7000, True)])
def test_the_discriminator_is_shared_from_10_epochs(count, is_shared):
    # Each of two workers takes at least 2,250 steps, and sees 36,000 images.
    settings, _ = planned(Machine(2, Speed(0.2, 0)), images(count), minutes=10, size=64)
    assert settings.has_local_discriminator != is_shared


def test_a_lone_worker_has_the_best_settings_of_the_benchmark():
    settings, _ = planned(workers=1, size=64, minutes=2)
    assert (settings.data.batch_size, settings.optimiser.generator_lr, settings.optimiser.discriminator_lr) == (
        4,
        0.001,
        0.0011,
    )


@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("kind", ["photos", "drawings"])
@pytest.mark.parametrize(("workers", "count"), [(1, 200), (2, 200), (2, 3000), (4, 300_000)])
def test_a_longer_plan_trains_with_the_same_values(kind, workers, count):
    short, long = (
        planned(dataset=images(count, 64, kind), workers=workers, size=64, minutes=one)[0] for one in (2, 600)
    )
    assert short.optimiser == long.optimiser
    # The Frechet loss needs a minimum of time.
    assert replace(short.regularisation, frechet=0) == replace(long.regularisation, frechet=0)
    assert short.model == replace(long.model, width=short.model.width)


@pytest.mark.parametrize(
    ("count", "data", "is_suggested"), [(999, {}, True), (1000, {}, False), (99, {"flip": True}, False)]
)
def test_a_small_dataset_is_offered_flips(count, data, is_suggested):
    assert ("data.flip=true" in planned(dataset=images(count), data=data)[1]) == is_suggested


@pytest.mark.parametrize(
    ("side", "minutes", "size"),
    [(8, 600, 32), (60, 600, 64), (64, 10, 64), (64, 1, 32), (224, 600, 128), (999, 600, 256)],
)
def test_the_size_follows_the_images_and_the_time(side, minutes, size):
    settings, said = planned(dataset=images(side=side), minutes=minutes)
    assert (settings.image_size, settings.has_two_stages) == (size, size > 64)
    assert ("more detail" in said) == (minutes == 1)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("workers", [1, 2, 4])
def test_more_time_buys_a_larger_size_only_with_the_wider_generator(workers):
    plans = [
        planned(Machine(workers, Speed()), images(side=200), workers=workers, minutes=minutes)[0]
        for minutes in (2, 5, 8, 10, 12, 15, 20, 30, 60)
    ]
    assert {(one.image_size, one.model.width) for one in plans} - {(32, 16)} == {(64, 16), (64, 32), (128, 32)}


@pytest.mark.parametrize(("workers", "batch", "rate"), [(1, 16, 0.001), (2, 8, 0.0016), (8, 4, 0.0025)])
def test_the_smallest_photos_have_the_batch_and_the_rate_of_their_benchmark(workers, batch, rate):
    settings, _ = planned(dataset=images(side=32), workers=workers, minutes=1)
    assert (settings.data.batch_size, settings.optimiser.generator_lr) == (batch, rate)


@pytest.mark.parametrize(
    ("count", "minutes", "split", "is_shared"),
    [(200, 2, "iid", True), (200, 2, "own", False), (4000, 2, "iid", False), (4000, 60, "iid", True)],
)
def test_workers_that_would_memorise_random_shards_share_the_discriminator(count, minutes, split, is_shared):
    settings, said = planned(dataset=images(count), data={"split": {"kind": split}}, minutes=minutes)
    assert settings.has_local_discriminator != is_shared
    assert ("share their discriminator" in said) == is_shared
    assert (settings.mode.codec, settings.optimiser.algorithm) == ("sign", "soap")


def test_a_generator_is_widened_only_if_it_still_trains_long_enough():
    class SlowWhenWide(Speed):
        def step(self, settings, threads):
            return super().step(settings, threads)._replace(batch_s=3 if settings.model.width == 64 else 0.1)

    assert planned(Machine(4, SlowWhenWide()), minutes=600)[0].model.width == 32


def test_the_users_choices_stay():
    settings, _ = planned(data={"batch_size": 3, "flip": True}, size=32, kind="drawings", minutes=600)
    assert (settings.data.batch_size, settings.data.flip, settings.image_size, settings.recipe) == (
        3,
        True,
        32,
        "drawings",
    )


def test_a_batch_fits_the_shard_and_the_gpus_memory():
    assert planned(dataset=images(18, kind="drawings"))[0].data.batch_size == 9
    small = MACHINES["1 GPU"]._replace(speed=GPU._replace(most_pixels=4 * 256**2))
    assert planned(small, images(side=256), minutes=600)[0].data.batch_size == 4
    with pytest.raises(UsageError, match="--size"):
        planned(small, data={"batch_size": 64}, size=256)


def test_a_gpu_gets_loader_processes_only_for_slow_files():
    slow = MACHINES["1 GPU"]._replace(speed=GPU._replace(read_s=0.002))
    assert planned(slow)[0].data.num_workers > 1 and not planned(MACHINES["1 GPU"])[0].data.num_workers
    assert not planned(slow._replace(shard_bytes=4000 * 3 * 64**2))[0].data.num_workers, "the images stay on the GPU"


def test_a_gpu_takes_larger_batches_and_widths_while_they_are_nearly_free():
    def choice(image_s, minutes=10):
        machine = MACHINES["1 GPU"]._replace(speed=GPU._replace(fixed_s=0.02, image_s=image_s))
        settings, _ = planned(machine, minutes=minutes, fixed={"recipe_frechet": False})
        return settings.data.batch_size, settings.model.width

    assert choice(1e-5) == (64, 64)
    # Batches of 16, 32 and 64 take 34, 49 and 78 ms; with the slower images, the first two take 54 and 88 ms.
    assert choice(1.7e-3) == (32, 32)
    assert choice(4e-3) == (16, 32)
    assert choice(1e-5, minutes=2) == (16, 32), "too few steps would remain"


def test_the_frechet_loss_is_planned_only_where_it_wins():
    def has_loss(machine=MACHINES["2 cores"], dataset=None, **options):
        settings, said = planned(machine, dataset, **options)
        assert ("and the Frechet loss" in said) == bool(settings.regularisation.frechet)
        return bool(settings.regularisation.frechet)

    assert has_loss() and has_loss(mode="fegan") and has_loss(size=256) and has_loss(MACHINES["1 GPU"], size=64)
    assert not has_loss(minutes=0.5, size=64) and not has_loss(size=32) and not has_loss(MACHINES["1 GPU"], size=128)
    assert has_loss(dataset=images(1000), workers=1) and not has_loss(dataset=images(1000), workers=2)
    assert not has_loss(dataset=images(kind="drawings")) and not has_loss(data={"split": {"kind": "own"}}, workers=2)
    assert has_loss(size=32, fixed={"recipe_frechet": True}) and not has_loss(fixed={"recipe_frechet": False})
    assert "with more --minutes, the plan adds the Frechet loss" in planned(minutes=0.5, size=64)[1]
    assert not has_loss(mode="mdgan") and not has_loss(data={"channels": 1})
    offline = MACHINES["2 cores"]._replace(missing_weights={EFFICIENTNET: "offline"})
    assert not has_loss(offline) and "recipe_frechet" in planned(offline)[1]


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "batches"), [("partial_exchange", 1), ("federated", 20), ("mixture", 1)])
def test_a_run_keeps_its_time_and_trains_for_three_quarters_of_it(mode, batches):
    for minutes, slowness in itertools.product((3, 10, 60), (0.3, 1, 3, 10)):
        speed = Speed(features_s=0.02 * slowness)
        settings, said = planned(Machine(2, speed), mode=mode, minutes=minutes)
        run, steps = settings.run, settings.recipe_steps // batches
        step_s = batches * speed.step(settings, 1).batch_s + STEP_S
        training_s = steps * step_s
        first_s, each_s, _ = speed.evaluation(settings, 1)
        interim = (steps - 1) // run.evaluate_every

        is_cheapest = (run.evaluate_samples, run.evaluate_reals) == (64, 128) or not run.metrics
        assert training_s > (30 * minutes - step_s if is_cheapest else 0.745 * 60 * minutes)
        if START_S + first_s + each_s > 30 * minutes and not run.metrics:
            # Even the cheapest evaluation overruns, and the plan states the true time.
            assert training_s <= 30 * minutes and duration(START_S + 30 * minutes + first_s + each_s) in said
            continue
        if "dinov2" in run.metrics:
            assert interim + 1 >= (5 if minutes >= 10 else 2) and run.evaluate_every % run.snapshot_every == 0
        assert START_S + training_s + first_s + (interim + 1) * each_s < 60 * minutes
        if mode == "mixture":
            assert (run.minutes, run.steps) == (None, steps)
        else:
            assert 0.9 < (START_S + 60 * run.minutes + (0 if interim else first_s) + each_s) / (60 * minutes) < 1
        is_whole = run.metrics == ("utility", "dinov2") and not run.evaluate_samples
        assert ("to keep its time" in said) != bool(is_whole)


@pytest.mark.parametrize("data", ["folder", "digits"])
@pytest.mark.parametrize("minutes", [0.05, 1])
def test_a_very_short_plan_still_evaluates(data, minutes):
    settings, said = planned(minutes=minutes, data={"name": data})
    assert settings.may_validate and not settings.run.metrics and "needs --minutes" in said


def test_the_minutes_that_the_plan_names_suffice_for_the_full_evaluation():
    slow = Machine(2, Speed(features_s=0.1))
    minutes = int(planned(slow)[1].partition("evaluation needs --minutes ")[2].split()[0])
    assert "to keep" not in planned(slow, minutes=minutes)[1] and "to keep" in planned(slow, minutes=minutes - 1)[1]


@pytest.mark.parametrize(
    ("features_s", "samples", "reals", "metrics"),
    [
        (0.01, None, 1024, ("utility", "dinov2")),
        (0.02, 256, 1024, ("utility", "dinov2")),
        (0.04, 128, 256, ("dinov2",)),
        (1.0, 64, 128, ("dinov2",)),
    ],
)
def test_the_default_plan_keeps_dinov2_and_five_evaluations_on_any_machine(features_s, samples, reals, metrics):
    settings, _ = planned(Machine(2, Speed(features_s=features_s)))
    run = settings.run
    assert (run.evaluate_samples, run.evaluate_reals, run.metrics) == (samples, reals, metrics)
    assert 4.4 < settings.recipe_steps / run.evaluate_every <= 4.5


@pytest.mark.parametrize(("minutes", "evaluations"), [(None, 2), (3, 2), (10, 5), (30, 8), (600, 10)])
def test_a_plan_for_mnist_evaluates_twice_or_more(minutes, evaluations):
    mnist = {"data": {"name": "mnist"}, "dataset": images(side=28, kind="drawings")}
    settings, _ = planned(Machine(2, Speed(0.02, 0)), minutes=minutes, **mnist)
    assert math.ceil((settings.recipe_steps or settings.run.steps) / settings.run.evaluate_every) == evaluations
    assert settings.run.metrics == ("dinov2",)


def test_a_short_first_run_is_not_stretched():
    assert planned(MACHINES["1 GPU"], **POINTS)[0].run.limits == (2000, None, None)


@pytest.mark.parametrize(("split", "has_verdict"), [("iid", False), ("own", True)])
def test_random_shards_get_no_verdict(split, has_verdict):
    assert planned(data={"split": {"kind": split}})[0].run.baseline == has_verdict


def test_photos_keep_their_classes_without_any_weights():
    settings, said = planned(Machine(2, Speed(), missing_weights={RESNET: "no ResNet", DINOV2: "no DINOv2"}))
    assert (settings.recipe, settings.conditional, settings.run.metrics) == ("drawings", True, ())
    assert "no ResNet" in said and "no DINOv2" in said


@pytest.mark.parametrize(("side", "minutes", "size"), [(32, 99, 64), (130, 99, 128), (130, 1, 96), (130, 0.1, 64)])
def test_a_classifier_gets_the_largest_size_that_fits(side, minutes, size):
    machine = Machine(1, Speed(features_s=1))
    assert planned(machine, images(16, side, None), classify=True, workers=1, minutes=minutes)[0].image_size == size


# --- links ---


@pytest.mark.parametrize(("link", "expected"), [(NEAR, (2, 1)), (FAR, (2, 2)), (Link(0.001, 3e6), (4, 1))])
def test_parts_and_slack_follow_the_step_and_the_link(link, expected):
    mode = planned(Machine(1, Speed(0.1, 0), (link,)), hosts=hosts(4), kind="drawings")[0].mode
    assert (mode.exchange, mode.parts, mode.slack) == ("gradients", *expected)


@pytest.mark.parametrize(
    ("speeds", "expected"),
    [
        ((), (4, 2, None)),
        ((1, 0.95, 1.05, 1), (4, 2, None)),
        ((1, 1, 1 / 2, 1 / 3), (2, 1, 0.36)),
        ((0.2, 0.2, 0.2, 0.2), (4, 2, None)),
        # A part of 26 kB from each of three peers takes 0.16 s.
        ((5, 5, 5, 5), (2, 1, 0.19)),
    ],
)
def test_photos_on_a_home_link_train_by_the_clock_if_the_hosts_are_unequal_or_fast(speeds, expected):
    machine = Machine(1, Speed(0.1, 0, 0.001), (Link(0.1, 1.25e6),), speeds=speeds)
    settings, said = planned(machine, hosts=hosts(4), minutes=2)
    mode = settings.mode
    assert (mode.parts, mode.slack, mode.local_time_s) == expected
    assert (mode.codec, settings.optimiser.algorithm) == ("sign", "soap")
    assert ("the slowest host" in said) == (1 / 3 in speeds)
    pace = max(speeds) if mode.local_time_s else min(speeds, default=1)
    assert 85 < settings.recipe_steps * 0.1 / pace < 120


def test_gpus_that_would_mostly_wait_train_by_the_clock_and_the_plan_says_why():
    settings, said = planned(MACHINES["1 GPU"]._replace(links=(Link(0.3, 1e6),)), hosts=hosts(4))
    mode = settings.mode
    assert (settings.recipe_exchange, mode.exchange, mode.parts, mode.slack) == ("update_parts", "parameters", 2, 1)
    assert 450 < settings.recipe_steps * GPU.step(settings, 8).batch_s < 600 and "faster links" in said
    few, _ = planned(MACHINES["1 GPU"]._replace(links=(Link(0.3, 1e6),)), images(200), workers=4)
    assert few.recipe_exchange == "shared_update_parts" and settings.keep_local and not few.keep_local


def test_another_model_gets_streaming_diloco_unless_the_user_names_a_mode():
    machine = Machine(1, Speed(0.02, 0), (FAR,))
    settings, _ = planned(machine, hosts=hosts(4), classify=True, **POINTS)
    assert settings.mode.algorithm == "StreamingDiLoCo" and settings.mode.local_time_s
    for name in ("partial_exchange", "diloco"):
        settings, said = planned(machine, hosts=hosts(4), classify=True, mode=name, **POINTS)
        assert (settings.mode.__struct_config__.tag, settings.mode.local_time_s) == (name, None)
        assert "of the time" in said


def all_reduces(values, **options):
    return planned(Machine(1, Speed(values=values)), **POINTS, **options)[0].mode.traits.all_reduces


# Of n - 1 copies, 2 (n - 1) / n are left. By default partial exchange sends a quarter, in two bytes a value.
@pytest.mark.parametrize(
    ("mode", "workers", "least"),
    [("partial_exchange", 3, 3_000_000), ("partial_exchange", 8, 380_953), ("diloco", 16, 19_048)],
)
def test_the_route_is_chosen_from_a_saved_megabyte_a_round(mode, workers, least):
    assert [all_reduces(least + more, mode=mode, hosts=hosts(workers)) for more in (-1, 1)] == [False, True]


def test_one_machine_two_hosts_and_modes_that_cannot_take_the_route_keep_theirs():
    assert not all_reduces(10**8, mode="diloco", workers=16) and not all_reduces(10**8, mode="diloco", hosts=hosts(2))
    for mode in ("federated", "gossip", "local", "multi_discriminator", "scaffold"):
        assert not all_reduces(10**8, mode=mode, hosts=hosts(8))
