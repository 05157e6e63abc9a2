"""Mutants of the wiring: each formula is right, and gets the wrong value. The quick tier kills all of them."""

from __future__ import annotations

from tests.mutants.mutant import Mutant

ACCUMULATION, DATA, EPSILON, PREDICTION, SCRIPT, SECURE_SUM, SERVICE, STATS, VERDICT = (
    f"tests/wiring/test_{name}.py"
    for name in ("accumulation", "data", "epsilon", "prediction", "script", "secure_sum", "service", "stats", "verdict")
)

MUTANTS = (
    Mutant(
        "a fold tests other images of a patient whom init_from has seen",
        "degan/data/folds.py",
        "is_eligible = ~np.isin(patients, patients[pool.is_among(seen)])",
        "is_eligible = ~pool.is_among(seen)",
        DATA,
    ),
    Mutant(
        "patients of different sites with one number are one",
        "degan/metrics/comparison.py",
        "np.concatenate([len(sites) * site_patients + site",
        "np.concatenate([site_patients",
        VERDICT,
    ),
    Mutant(
        "a script's cases are sorted, and their patients are not",
        "degan/metrics/scores.py",
        "return order, np.unique(texts[order], return_inverse=True)[1], digest.hexdigest()",
        "return order, np.unique(texts, return_inverse=True)[1], digest.hexdigest()",
        SCRIPT,
    ),
    Mutant(
        "a volume is predicted in another plane than the training's",
        "degan/prediction/samples.py",
        "reading = Reading(self._steps.reading or LATEST, self._steps.plane)",
        "reading = Reading(self._steps.reading or LATEST, None)",
        PREDICTION,
    ),
    Mutant(
        "epsilon is for an image, and shown for a patient",
        "degan/research/privacy/site.py",
        "NoisySum(patient_weights(self._patients)[shard.indices]",
        "NoisySum(np.ones(len(shard.indices))",
        EPSILON,
    ),
    Mutant(
        "the lone model takes a step for each accumulated batch",
        "degan/runtime/alone_training.py",
        "for done in range(0, batches, accumulate):",
        "for done in range(0, batches):",
        VERDICT,
    ),
    Mutant(
        "the leader can compute a site's own mask",
        "degan/runtime/secure_sum/masks.py",
        "self._sealed = attempt, os.urandom(SEED_BYTES)",
        "self._sealed = attempt, sha256(attempt.nonce)",
        SECURE_SUM,
    ),
    Mutant(
        "the noise is shared among all seats, not the smallest sum",
        "degan/settings/schema/privacy.py",
        "return 1 if self.colluders is None else self.min_sites(workers) - self.colluders",
        "return 1 if self.colluders is None else workers - self.colluders",
        EPSILON,
    ),
    Mutant(
        "skipped batches count in the accumulated mean",
        "degan/training/accumulation.py",
        "torch.div(total, len(batch_metrics), out=gradient)",
        "torch.div(total, len(pieces), out=gradient)",
        ACCUMULATION,
    ),
    Mutant(
        "a callback weighs a site by its batches",
        "degan/worker/script/callbacks.py",
        "return len(loader.dataset) if self._samples is None else self._samples",
        "return len(loader) if self._samples is None else self._samples",
        SCRIPT,
    ),
    Mutant(
        "a script's saved lone model is the joint one",
        "degan/worker/script/verdict.py",
        "safetensors.torch.load_file(self._final) | weights",
        "weights | safetensors.torch.load_file(self._final)",
        SCRIPT,
    ),
    Mutant(
        "a size is shown for enough images of too few patients",
        "degan/worker/stats/summarise.py",
        "_round_down(int(is_in.sum()), min_count) if samples.count_patients(is_in) >= min_count else 0",
        "_round_down(int(is_in.sum()), min_count) if is_in.sum() >= min_count else 0",
        STATS,
    ),
    Mutant(
        "a service accepts an older list of experiments",
        "launch/study/service/inbox.py",
        "if index.serial < self.index.serial:",
        "if index.serial < 0:",
        SERVICE,
    ),
)
