"""The plan counts the images that a worker really has: all of its own data, or a share of one dataset."""

import pytest

from degan.assemble import build_setup
from degan.planning.inputs import Machine
from tests.support.plans import GPU, NEAR, Speed, hosts, images, planned
from tests.wiring.small import IMAGES, settings_of

WORKERS = 4
SPLITS = pytest.mark.parametrize(("split", "shares"), [("own", 1), ("iid", WORKERS)])


def plan(machine, count, split, side=32, kind="drawings", held_out=None, **options):
    dataset = images(count, side, kind)
    if held_out is not None:
        dataset = dataset._replace(valid=held_out, test=held_out)
    return planned(machine, dataset, {"split": {"kind": split}}, hosts=hosts(WORKERS), **options)


@SPLITS
def test_a_batch_is_at_most_the_shard_that_the_worker_gets(tmp_path, split, shares):
    run = settings_of(tmp_path, {"peers": WORKERS, "data.split": {"kind": split}, "model": {"name": "mlp"}})
    setup = build_setup(run, 1)
    assert setup.samples * shares == IMAGES
    # A long run on GPUs takes the largest batch that it may.
    short, long = (plan(Machine(8, GPU, (NEAR,), "cuda", 1), IMAGES, split, minutes=one)[0] for one in (1, 600))
    assert setup.samples / 2 < short.data.batch_size <= long.data.batch_size <= setup.samples


def test_equal_shards_have_equal_epochs():
    machine = Machine(1, Speed(), (NEAR,))
    own, divided = (plan(machine, *data, minutes=600)[1] for data in ((100, "own"), (WORKERS * 100, "iid")))
    (line,) = [line for line in own.splitlines() if "epochs the networks may memorise" in line]
    assert line in divided


def test_equal_shards_take_equally_long_to_read():
    machine = Machine(1, Speed(read_s=0.05), (NEAR,))
    own, divided, smaller = (
        plan(machine, *data, minutes=5)[0].recipe_steps for data in ((1000, "own"), (4000, "iid"), (1000, "iid"))
    )
    assert own == divided < smaller


def test_a_classifiers_size_fits_the_time_for_a_shard():
    machine = Machine(1, Speed(features_s=1), (NEAR,))
    own, divided, smaller = (
        plan(machine, *data, side=256, kind=None, held_out=2, classify=True, minutes=5)[0].image_size
        for data in ((100, "own"), (WORKERS * 100, "iid"), (100, "iid"))
    )
    assert own == divided < smaller
