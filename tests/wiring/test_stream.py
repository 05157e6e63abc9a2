"""Three unequal worker processes run a script by the clock. NumPy repeats the run from what the script has recorded."""

import contextlib
import json

import numpy as np
import pytest

from tests.degan.features.script.scripts import Sites

WORKERS, PASSES, PARTS, SLACK = 3, 14, 4, 2
OUTER_LR, OUTER_MOMENTUM = 0.8, 0.6

# Each worker fits its own targets, so a wrong weight in a mean moves the result far. Its batch size is its work.
SCRIPT = f"""\
import json, os, time
import torch
import degan

worker = int(os.environ["DEGAN_WORKER"])
torch.manual_seed(worker)
model, batch = torch.nn.Linear(6, 3), (7, 3, 1)[worker]

def weights():
    return torch.nn.utils.parameters_to_vector(model.parameters()).tolist()

passes = {{}}
loop = degan.rounds(model, samples=100 ** worker, rounds={PASSES}, seconds=0.06, work=batch)
for _ in loop:
    record = passes.setdefault(loop.index, dict(start=weights(), work=0))
    (model(torch.randn(batch, 6)) - worker).square().mean().backward()
    for one in model.parameters():
        one.data -= 0.02 * one.grad
        one.grad = None
    time.sleep(0.01 * (1 + worker))
    record.update(end=weights(), work=record["work"] + batch)

with open(f"{{os.environ['HERE']}}/record{{worker}}", "w") as file:
    json.dump(dict(passes=list(passes.values()), final=weights()), file)
"""


def replay(initial, steps, work):
    """Streaming DiLoCo in float64, from each pass's steps (passes, workers, size) and work (passes, workers).

    Returns the workers' weights at the start of each pass, and the final model.
    """
    shared, velocity = initial.copy(), np.zeros_like(initial)
    # What each worker has trained, and the shared weights still lack.
    ahead, starts = np.zeros_like(steps[0]), []
    edges = [initial.size * part // PARTS for part in range(PARTS + 1)]

    def apply(index):
        part = slice(edges[index % PARTS], edges[index % PARTS + 1])
        since = slice(max(0, index + 1 - PARTS), index + 1)
        sent = steps[since, :, part].sum(0)
        change = np.average(sent, axis=0, weights=work[since].sum(0))
        velocity[part] = OUTER_MOMENTUM * velocity[part] + change
        shared[part] += OUTER_LR * (change + OUTER_MOMENTUM * velocity[part])
        ahead[:, part] -= sent

    for index in range(PASSES):
        starts.append(shared + ahead)
        ahead += steps[index]
        if index >= SLACK:
            apply(index - SLACK)
    for index in range(PASSES - SLACK, PASSES):
        apply(index)
    return np.array(starts), np.average(shared + ahead, axis=0, weights=work[-PARTS:].sum(0))


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("route", ["direct", "all_reduce"])
def test_unequal_workers_end_bitwise_equal_with_the_model_that_their_records_give(tmp_path, redis_url, route):
    mode = {"name": "streaming_diloco", "route": route, "codec": "raw", "parts": PARTS, "slack": SLACK}
    mode |= {"outer_lr": OUTER_LR, "outer_momentum": OUTER_MOMENTUM}
    overrides = [f"mode.{key}={value}" for key, value in mode.items()]
    with contextlib.closing(Sites(tmp_path, redis_url, WORKERS, *overrides, "bus.lease_s=120")) as sites:
        sites.script.write_text(SCRIPT)
        assert sites.train() == [0] * WORKERS, [worker.text for worker in sites.started]

    records = [json.loads((tmp_path / f"record{worker}").read_text()) for worker in range(WORKERS)]
    starts, ends, work = (
        np.array([[record["passes"][index][key] for record in records] for index in range(PASSES)])
        for key in ("start", "end", "work")
    )
    expected_starts, expected_final = replay(starts[0, 0], ends - starts, work)

    assert [record["final"] for record in records] == [records[0]["final"]] * WORKERS
    np.testing.assert_allclose(starts, expected_starts, rtol=0, atol=5e-6)
    np.testing.assert_allclose(records[0]["final"], expected_final, rtol=0, atol=5e-6)
