"""The defaults and checks of `run.test_sites`, `run.evaluate_only`, `run.cross_test` and `data.fold`.

Test sites have the last worker numbers, and `Experiment.workers` does not count them. So in every mode, training is the
same as it would be without them.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from degan.errors import SettingsError
from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.experiment import Experiment


def with_defaults(experiment: Experiment) -> Experiment:
    """Move named test sites to the end of `peers`, and fill in the implied settings. Raises SettingsError."""
    run, data = experiment.run, experiment.data
    _check_seats(experiment)
    if run.evaluate_only:
        run = replace(run, steps=1, baseline=False, personal=False, patience=None, target=None)
        return replace(experiment, run=run, data=replace(data, folds=None, fold=None))

    if data.folds and data.fold is None:
        data = replace(data, fold=0)
    if run.cross_test:
        run = replace(run, baseline=True)
    peers = experiment.peers
    if isinstance(peers, list) and all(isinstance(site, str) for site in run.test_sites):
        order = sorted(range(len(peers)), key=experiment.is_test_site)
        peers = [peers[worker] for worker in order]
        if len(data.site_roots) == len(order):
            data = replace(data, root=tuple(data.site_roots[worker] for worker in order))
    return replace(experiment, peers=peers, run=run, data=data)


def _check_seats(experiment: Experiment) -> None:
    seats, sites = experiment.seats, experiment.run.test_sites
    for site in sites:
        if site not in seats and not (isinstance(site, int) and site < experiment.places):
            known = ", ".join(seats) or f"the worker numbers 0 to {experiment.places - 1}"
            raise SettingsError(f"run.test_sites: {site!r} is not a seat of peers; expected some of {known}")
    if len(experiment.test_workers) < len(sites):
        raise SettingsError("run.test_sites: a seat is listed twice; remove one")


def check(experiment: Experiment) -> None:
    """Refuse an evaluation that would be wrong, or that would leak what the experiment protects.

    Raises:
        SettingsError: names the key.
    """
    run = experiment.run
    _check_folds(experiment)
    requested = {
        "run.evaluate_only": run.evaluate_only,
        "run.test_sites": run.test_sites,
        "run.cross_test": run.cross_test,
    }
    for key in (key for key, value in requested.items() if value):
        for why in _conflicts(experiment, key):
            raise SettingsError(f"{key}: {why}")

    if run.evaluate_only or not run.test_sites:
        return
    if not experiment.workers:
        raise SettingsError("run.test_sites: lists every seat, so nobody trains; remove one, or set run.evaluate_only")
    if min(experiment.test_workers) < experiment.workers:
        last = list(range(experiment.workers, experiment.places))
        raise SettingsError(f"run.test_sites: expected the last workers, {last}; reorder the sites, or name the seats")


def check_model_given(experiment: Experiment) -> None:
    """Require `init_from` with `run.evaluate_only`. Raises SettingsError.

    This is separate from `check`, because the settings sent to the sites contain no file paths.
    """
    if experiment.run.evaluate_only and experiment.init_from is None:
        raise SettingsError("run.evaluate_only: needs the model to evaluate; set init_from to its file or run folder")


def _check_folds(experiment: Experiment) -> None:
    data = experiment.data
    if data.fold is not None and not data.folds:
        raise SettingsError("data.fold: needs the number of folds; set data.folds too, such as 5")
    if data.fold is not None and data.folds and data.fold >= data.folds:
        raise SettingsError(f"data.fold: expected 0 to {data.folds - 1} with data.folds {data.folds}, got {data.fold}")
    if data.folds and experiment.is_script:
        raise SettingsError(
            "data.folds: a script reads its own data, so degan cannot divide it; remove it, and pass the fold to the "
            "script in script.arguments"
        )


def _conflicts(experiment: Experiment, key: str) -> Iterator[str]:
    """The cause and the fix of each conflict with the setting `key`."""
    run, data, traits = experiment.run, experiment.data, experiment.mode.traits
    if experiment.classifier is None:
        yield "applies to classifiers and custom models, but this experiment trains a GAN; remove it"
    if experiment.is_script:
        yield "degan cannot run a script's model without the script's training loop; remove it, or use --code"
    if key != "run.cross_test" and (data.name not in SITE_DATASETS or experiment.splits_one_dataset):
        yield "needs sites with their own data; set data.name to folder or own, and data.split.kind to own"

    is_protected = experiment.has_epsilon or traits.has_noise or experiment.privacy.has_secure_sum
    if run.evaluate_only:
        if run.cross_test:
            yield "trains no lone models for run.cross_test to test; set run.cross_test: false"
        if is_protected:
            yield "sends metrics, which privacy.epsilon, privacy.secure_sum and mode.noise forbid; remove that setting"
        return

    if not traits.averages:
        yield f"needs a joint model, which {experiment.mode.algorithm} does not train; choose a mode such as federated"
    if experiment.keep_local:
        yield "other sites need the whole model, but keep_local keeps a part at each site; remove one of the two"
    if not experiment.bus.keep_result_h:
        yield "the models must stay available after the training, but bus.keep_result_h is 0; raise it"
    if key == "run.cross_test" and is_protected:
        yield (
            "a lone model reveals its site's data, which privacy.epsilon, privacy.secure_sum and mode.noise protect; "
            "remove one of the two"
        )
    if key == "run.cross_test" and experiment.workers < 2:
        yield f"needs at least two sites that train, but there is {experiment.workers}; add a seat"
