"""Splits the samples among workers, as a pure function of the labels, the number of workers and the seed.

Every worker computes all shards from the same arguments and takes its own. No shard is empty. The shards are disjoint,
and together they cover all samples. Exceptions:

| split | disjoint | union |
| --- | --- | --- |
| `classes` | yes | all samples of the classes that some worker lists |
| `fegan` | yes | without the samples that no worker wants |
| `all` | no: each shard is the whole dataset | all samples |
| `sample` | no: each shard is drawn from the whole dataset | without the samples that no worker draws |

So the sum of the shards' sizes may be more than the number of samples.
"""

from collections.abc import Sequence

import numpy as np

from degan.errors import DataError
from degan.settings.schema.data import All, Classes, Dirichlet, Fegan, Iid, Mixed, Own, People, Sample, Shards

Split = Iid | Classes | Dirichlet | Shards | Fegan | Mixed | People | All | Sample | Own

MAX_REDRAWS = 1000
MAX_SAMPLES_OF_WORKER_0 = 7500  # samples, with `fegan`; the released code's number, an eighth of MNIST
_RNG_STREAM = 0x5B17  # separates this random stream from others with the same seed


def split(
    kind: Split, labels: np.ndarray, workers: int, seed: int, people: np.ndarray | None = None
) -> list[np.ndarray]:
    """Split the samples between the workers.

    Args:
        kind: `settings.data.split`.
        labels: int64 `(n,)`, >= 0.
        workers: the number of workers, >= 1.
        seed: the experiment's seed, >= 0.
        people: int64 `(n,)`, the writer or user of each sample; used only by the split `people`.

    Returns:
        For each worker the sorted indices of its samples, int64 `(k,)`, k >= 1. With `own` these are all
        samples: another worker's indices mean its own files, which are not here.

    Raises:
        DataError: a group names a class that the data does not have, or a worker would get no sample
            (for `dirichlet` and `fegan`: fewer than `min_samples`).

    Source: `dirichlet`, Hsu, Qi and Brown, "Measuring the Effects of Non-Identical Data Distribution",
    2019, in the per-class form of Yurochkin et al. 2019; `shards`, McMahan et al. 2017, section 3;
    `fegan`, the released code of Guerraoui et al., "FeGAN: Scaling Distributed GANs", Middleware 2020;
    `sample`, Toutouh, Hemberg and O'Reilly, "Data Dieting in GAN Training", 2020 (arXiv 2004.04642).
    """
    if isinstance(kind, All | Own):
        return [np.arange(len(labels))] * workers
    if isinstance(kind, Sample):
        return [_draw_sample(kind, len(labels), worker, seed) for worker in range(workers)]
    if len(labels) < workers:
        raise DataError(f"{len(labels)} samples cannot be split between {workers} workers; use fewer workers")
    random = np.random.default_rng(np.random.SeedSequence([seed, _RNG_STREAM]))
    if isinstance(kind, Iid):
        parts = np.array_split(random.permutation(len(labels)), workers)
    elif isinstance(kind, Classes):
        parts = _by_classes(kind, labels, workers, random)
    elif isinstance(kind, Dirichlet):
        parts = _by_dirichlet(kind, labels, workers, random)
    elif isinstance(kind, Shards):
        parts = _by_shards(kind, labels, workers, random)
    elif isinstance(kind, Fegan):
        parts = _by_fegan(kind, labels, workers, random)
    elif isinstance(kind, Mixed):
        parts = _by_mixed(kind, labels, workers, random)
    elif isinstance(kind, People):
        assert people is not None, "the settings' check has seen that the data has user IDs"
        parts = _by_people(people, workers, random)
    else:
        raise TypeError(f"no split {type(kind).__name__}; add it to degan/data/sharding.py")
    for worker, part in enumerate(parts):
        if len(part) == 0:
            raise DataError(f"data.split leaves worker {worker} of {workers} without samples; use fewer workers")
    return [np.sort(np.asarray(part, dtype=np.int64)) for part in parts]


def class_counts(labels: np.ndarray, parts: Sequence[np.ndarray], classes: int) -> np.ndarray:
    """Count the samples of each class at each worker: int64 `(workers, classes)`.

    A sample counts once for each worker that holds it.

    Args:
        labels: int64 `(n,)`, each below `classes`.
        parts: indices into `labels`, one array per worker.
    """
    return np.stack([np.bincount(labels[part], minlength=classes) for part in parts]).astype(np.int64)


def check_all_held(counts: np.ndarray, classes: Sequence[str]) -> None:
    """Refuse a split that gives some class to no worker; `counts` comes from `class_counts`. Raises DataError."""
    missing = [f"{classes[label]} ({label})" for label in np.flatnonzero(counts.sum(axis=0) == 0).tolist()]
    if missing:
        raise DataError(
            f"data.split: no worker holds the class {', '.join(missing[:5])}{', ...' if missing[5:] else ''}, so the "
            "generator cannot learn it; give it to a worker, or remove it from the data"
        )


def _by_classes(kind: Classes, labels: np.ndarray, workers: int, random: np.random.Generator) -> list[np.ndarray]:
    """Shuffle each class, and divide it equally among the workers whose group lists it."""
    present = np.unique(labels)
    if not kind.groups:
        raise DataError("data.split.groups is empty; list at least one group of classes")
    for number, group in enumerate(kind.groups):
        if not group:
            raise DataError(f"data.split.groups[{number}] is empty; give it a class or remove it")
        for label in group:
            if label not in present:
                raise DataError(
                    f"data.split.groups[{number}] names class {label}, but the data has {_format_classes(present)}"
                )
    parts: list[list[np.ndarray]] = [[] for _ in range(workers)]
    # One group per worker, or several if there are fewer workers than groups.
    worker_groups = [kind.groups[worker % len(kind.groups) :: workers] for worker in range(workers)]
    for label in present:
        holders = [worker for worker, groups in enumerate(worker_groups) if any(label in group for group in groups)]
        if not holders:
            continue
        shares = np.array_split(random.permutation(np.flatnonzero(labels == label)), len(holders))
        for position, share in enumerate(shares):
            # The first pieces are larger, by at most one sample, so each class starts at a different worker.
            parts[holders[(position + int(label)) % len(holders)]].append(share)
    return [np.concatenate(part) for part in parts]


def _by_dirichlet(kind: Dirichlet, labels: np.ndarray, workers: int, random: np.random.Generator) -> list[np.ndarray]:
    """Cut each class into pieces with proportions from Dir(alpha); redraw until every worker has `min_samples`."""
    _check_enough(kind.min_samples, labels, workers)
    members = [np.flatnonzero(labels == label) for label in np.unique(labels)]
    sizes = np.array([len(member) for member in members])
    for _ in range(MAX_REDRAWS):
        shares = random.dirichlet(np.full(workers, kind.alpha), size=len(members))  # (classes, workers)
        cuts = np.rint(np.cumsum(shares, axis=1)[:, :-1] * sizes[:, None]).astype(np.int64)
        cuts = np.minimum(cuts, sizes[:, None])
        edges = np.concatenate([np.zeros_like(sizes)[:, None], cuts, sizes[:, None]], axis=1)
        if np.diff(edges, axis=1).sum(axis=0).min() >= kind.min_samples:
            break
    else:
        raise DataError(
            f"data.split: in {MAX_REDRAWS} draws with alpha={kind.alpha:g} some of the {workers} workers always had "
            f"fewer than min_samples={kind.min_samples}; raise alpha, lower min_samples, or use fewer workers"
        )
    pieces = [np.split(random.permutation(member), cut) for member, cut in zip(members, cuts, strict=True)]
    return [np.concatenate([piece[worker] for piece in pieces]) for worker in range(workers)]


def _by_shards(kind: Shards, labels: np.ndarray, workers: int, random: np.random.Generator) -> list[np.ndarray]:
    """Sort the samples by label, cut them into contiguous slices, and assign the slices at random."""
    count = kind.per_worker * workers
    if count > len(labels):
        raise DataError(
            f"data.split.per_worker={kind.per_worker} for {workers} workers makes {count} slices of only "
            f"{len(labels)} samples; lower it or use fewer workers"
        )
    cuts = np.array_split(np.argsort(labels, kind="stable"), count)
    assigned = random.permutation(count).reshape(workers, kind.per_worker)
    return [np.concatenate([cuts[number] for number in row]) for row in assigned]


def _by_fegan(kind: Fegan, labels: np.ndarray, workers: int, random: np.random.Generator) -> list[np.ndarray]:
    """Give worker 0 samples of every class, and worker r of n samples of int(ramp r / n) + 1 random classes.

    For each of its classes, a worker requests a random number of samples, from 1 to `magic_num`. In the released code
    every worker reads a class from its beginning, so the workers mostly hold the same samples. Here the shards are
    disjoint. If a class runs out, it is divided in proportion to the requests, with at least one sample per worker, so
    the imbalance remains. If a class has fewer samples than requesting workers, the workers with the largest requests
    get one sample each.

    The released experiments use magic_num 3,000 for MNIST, half the mean class size, which is therefore the default for
    any dataset. Their `ramp` is 200, for Tiny ImageNet's 200 classes: with 10 classes and fewer than 23 workers, every
    worker holds all classes, and only the counts are uneven. A ramp equal to the number of classes (the released code
    mentions trying 10 to 25) gives the low-numbered workers few classes. The released code's later cap of r squared is
    not used here.
    """
    _check_enough(kind.min_samples, labels, workers)
    members = [random.permutation(np.flatnonzero(labels == label)) for label in np.unique(labels)]
    classes = len(members)
    magic_num = max(1, len(labels) // (2 * classes)) if kind.magic_num is None else kind.magic_num
    classes_per_worker = [classes] + [min(classes, kind.ramp * worker // workers + 1) for worker in range(1, workers)]
    if min(classes_per_worker) * magic_num < kind.min_samples:
        raise DataError(
            f"data.split: a worker with {min(classes_per_worker)} classes and magic_num={magic_num} never has "
            f"min_samples={kind.min_samples}; raise magic_num or ramp, or lower min_samples"
        )
    for _ in range(MAX_REDRAWS):
        requested = np.zeros((workers, classes), dtype=np.int64)
        for worker, count in enumerate(classes_per_worker):
            chosen = random.choice(classes, size=count, replace=False)
            requested[worker, chosen] = random.integers(1, magic_num, size=count, endpoint=True)
        requested[0] = _allocate(requested[0], MAX_SAMPLES_OF_WORKER_0)
        granted = np.stack(
            [_allocate(requested[:, label], len(member)) for label, member in enumerate(members)], axis=1
        )
        if granted.sum(axis=1).min() >= kind.min_samples:
            break
    else:
        raise DataError(
            f"data.split: in {MAX_REDRAWS} draws with magic_num={magic_num} some of the {workers} workers always had "
            f"fewer than min_samples={kind.min_samples}; raise magic_num or ramp, lower min_samples, "
            f"or use fewer workers"
        )
    pieces = [np.split(member, np.cumsum(granted[:, label])) for label, member in enumerate(members)]
    return [np.concatenate([piece[worker] for piece in pieces]) for worker in range(workers)]


def _allocate(requested: np.ndarray, supply: int) -> np.ndarray:
    """Divide `supply` among the workers: in full, or else proportionally, with at least 1 each if possible.

    Args:
        requested: int64 `(k,)`, >= 0; a worker that wants 0 gets 0.
        supply: the number of available samples, >= 0.

    Returns:
        int64 `(k,)`, elementwise at most `requested`; the sum is the smaller of `supply` and the sum of `requested`.
    """
    if requested.sum() <= supply:
        return requested
    minimum = np.minimum(requested, 1)
    if minimum.sum() >= supply:
        granted = np.zeros_like(requested)
        granted[np.argsort(-requested, kind="stable")[:supply]] = 1
        return granted
    # One for each, the rest by largest remainder. All numbers are integers, so the result is the same on every machine.
    extra = requested - minimum
    remaining = supply - minimum.sum()
    granted = minimum + extra * remaining // extra.sum()
    granted[np.argsort(-(extra * remaining % extra.sum()), kind="stable")[: supply - granted.sum()]] += 1
    return np.asarray(granted)


def _by_mixed(kind: Mixed, labels: np.ndarray, workers: int, random: np.random.Generator) -> list[np.ndarray]:
    """Split a random fraction evenly, and slice the rest in label order. The shard sizes differ by at most one."""
    order = random.permutation(len(labels))
    evenly, rest = np.split(order, [round(kind.even * len(labels))])
    rest = rest[np.argsort(labels[rest], kind="stable")]
    shares = np.array_split(evenly, workers)
    # A worker's piece of the even fraction never exceeds its final shard size; the sorted slices fill the rest.
    missing = [len(shard) - len(share) for shard, share in zip(np.array_split(order, workers), shares, strict=True)]
    cuts = np.split(rest, np.cumsum(missing)[:-1])
    return [np.concatenate(both) for both in zip(shares, cuts, strict=True)]


def _by_people(people: np.ndarray, workers: int, random: np.random.Generator) -> list[np.ndarray]:
    """Assign each writer or user to one random worker; the number per worker differs by at most one."""
    present = np.unique(people)
    if len(present) < workers:
        raise DataError(f"data.split: {len(present)} users are too few for {workers} workers; use fewer workers")
    return [np.flatnonzero(np.isin(people, some)) for some in np.array_split(random.permutation(present), workers)]


def _draw_sample(kind: Sample, count: int, worker: int, seed: int) -> np.ndarray:
    """Draw a worker's sorted indices from `count` samples: at least one, and independently of the other workers."""
    random = np.random.default_rng(np.random.SeedSequence([seed, worker, _RNG_STREAM]))
    return np.sort(random.choice(count, size=max(1, round(kind.fraction * count)), replace=False))


def _check_enough(min_samples: int, labels: np.ndarray, workers: int) -> None:
    if workers * min_samples > len(labels):
        raise DataError(
            f"data.split.min_samples={min_samples} for each of {workers} workers needs more than the "
            f"{len(labels)} available samples; lower it or use fewer workers"
        )


def _format_classes(present: np.ndarray) -> str:
    """Format labels as "classes 0 to 9", or as a list if there are gaps."""
    if len(present) == present[-1] - present[0] + 1:
        return f"classes {present[0]} to {present[-1]}"
    return "classes " + ", ".join(str(label) for label in present)
