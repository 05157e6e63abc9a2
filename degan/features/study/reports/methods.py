"""The methods of one experiment, as paragraphs for a paper.

Every statement comes from the settings on which all sites must agree, or from what the sites have reported. Per-site
settings are marked as such. Outgoing data is described by what the settings allowed, not by what was sent.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from degan.assemble_outgoing import outgoing_of
from degan.features.privacy import protection, run_units
from degan.features.study.disclosure import closing_lines
from degan.features.study.records.sites import INITIAL_WEIGHTS, SiteRecord, attended, vote
from degan.features.study.reports.results import Results
from degan.features.study.reports.study_table import doubts_by_site, left_out, privacy_mechanism, whose_data
from degan.features.verdict import verdict_text
from degan.outgoing.policy import MessageKind, Outgoing, WithNoise, in_order
from degan.reports.text import joined, many, printable
from degan.settings import Experiment
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.run import UNLIMITED_STEPS
from degan.storage.runs import metrics
from degan.storage.runs.environment import version_of
from degan.storage.runs.provenance import BEST
from degan.utils.grouping import grouped

# Short descriptions of outgoing message kinds, keyed by `kind.name`. Other kinds use `Outgoing.words`.
SUMMARIES = {
    **dict.fromkeys(
        ("part", "result", "model", "initial", "final", "best"), "model weights, their updates or gradients"
    ),
    **dict.fromkeys(("losses", "metrics", "report", "validation"), "losses and aggregate metrics with case counts"),
    "samples": "its number of training samples",
    "tests": "the metrics of the models that it tested, with case counts",
    "lone_model": "the model that it trained alone",
    "verdict": "its comparison with training alone",
    "curves": "its metrics over time, attendance and software versions",
    "class_metrics": "its accuracy and test count by class",
}


def paragraphs(results: Results) -> dict[str, str]:
    parts = {
        "Training": [*_participants(results), *_training(results)],
        "Evaluation": _evaluation(results),
        "What left the sites": _disclosure(results),
        "Software": _software(results),
    }
    return {title: text for title, sentences in parts.items() if (text := printable(" ".join(filter(None, sentences))))}


def _participants(results: Results) -> Iterator[str]:
    sites = results.study.sites
    finished = [site for site in sites if site.state == "finished"]
    if not finished:
        yield "Provisional: no site's final result has arrived, so this describes the settings."
    yield f"The study had {many(len(sites), 'seat')}: {joined([site.name for site in sites])}."

    if finished and (others := [f"{site.name} ({site.state})" for site in sites if site not in finished]):
        yield f"There is no final result from {joined(others)}."
    yield whose_data(results.study, results.settings)
    if results.test_sites and not results.settings.run.evaluate_only:
        yield f"The data of {joined(results.test_sites)} was used only to test."
    training = {site.name for site in results.counted if results.trains(site)}
    training -= left_out(results.study, results.settings)
    counts = {name: count for name, count in attended(sites).items() if name in training}
    if idle := [site.name for site in finished if counts.get(site.name) == (0, True)]:
        yield f"The final model was received without any training by {joined(idle)}."
    trained = [
        (site.name, site.report) for site in sites if site.report and site.name in counts and counts[site.name].steps
    ]
    if sizes := [f"{report.samples:,} at {name}" for name, report in trained if report.samples is not None]:
        yield f"The numbers of training samples were {joined(sizes)}."

    last, unit = results.last_step, results.settings.unit
    if partly := [f"{name} in {one}" for name, one in counts.items() if one.is_exact and 0 < one.steps < last]:
        yield f"Not every site took part in all {many(last, unit)}: {joined(partly)}."
    if unsure := [f"{name} ({one})" for name, one in counts.items() if not one.is_exact and one.steps < last]:
        yield f"The records are incomplete, so the number of {unit}s is unknown for {joined(unsure)}."


def _training(results: Results) -> Iterator[str]:
    settings = results.settings
    last = results.last_step
    if settings.run.evaluate_only:
        yield f"{_describe_model(settings)} with given weights was tested, without training."
        if results.test_sites:
            yield f"The organiser declared that the model had never seen the data of {joined(results.test_sites)}."
        yield from _inputs(results)
        return

    mode = settings.mode
    values = "" if settings.is_discriminant else _settings_suffix(mode, _main_settings(settings))
    algorithm = f"the algorithm {mode.__struct_config__.tag}{values}"
    duration = many(last, settings.unit)
    if last < settings.run.steps:
        duration += "" if settings.run.steps == UNLIMITED_STEPS else f" of at most {settings.run.steps:,}"
        duration += f" (early stopping, {settings.run.stopping_rules})"
    yield f"{_describe_model(settings)} was trained with {algorithm} for {duration}, with seed {settings.seed}."

    if not (settings.is_script or settings.has_epsilon or settings.is_discriminant):
        rates = ("generator_lr", "discriminator_lr") if settings.has_discriminator else ("lr",)
        optimiser = settings.optimiser
        values = _settings_suffix(
            optimiser, (*rates, *(["betas"] if optimiser.algorithm != "sgd" else [])), without=("algorithm",)
        )
        site_note = ", which a site could change" if settings.has_own_batch_size else ""
        yield (
            f"The settings specified the optimiser {optimiser.algorithm}{values} and a batch size of "
            f"{settings.data.batch_size:,}{site_note}."
        )
    if settings.keep_local:
        yield f"Tensors that match {joined(settings.keep_local)} stayed at each site."
    yield from _inputs(results)


def _main_settings(settings: Experiment) -> list[str]:
    """The settings of FedAvg that a paper states even at their defaults, without those that have no effect."""
    mode = settings.mode
    if type(mode) is not Federated or settings.has_epsilon:
        return []
    length = ["local_time_s"] if mode.local_time_s else [] if settings.is_script else ["local_steps"]
    is_weighted = mode.reduce not in ("median", "trimmed_mean")
    return [*length, "cohort" if mode.cohort else "fraction", *(["weighting"] if is_weighted else []), "reduce"]


def _inputs(results: Results) -> Iterator[str]:
    digests = dict(results.study.digests)
    if weights := digests.pop(INITIAL_WEIGHTS, ""):
        start = (
            "The given weights had" if results.settings.run.evaluate_only else "Training began from given weights, with"
        )
        yield f"{start} the SHA-256 {weights[:12]}."
    if digests:
        files = joined([f"{name} (SHA-256 {digest[:12]})" for name, digest in digests.items()])
        precedence = "; custom code takes precedence over the settings" if not results.settings.is_script else ""
        yield f"The sites ran {files}{precedence}."


def _describe_model(settings: Experiment) -> str:
    if settings.is_script:
        return "The model of the study's script"
    network = settings.model or settings.required_classifier
    name = str(network.__struct_config__.tag)
    if settings.classifier is not None:
        kind = "custom model" if name == "task" else "classifier"
    else:
        kind = "generator" if settings.has_epsilon else "conditional GAN" if settings.conditional else "GAN"
    if name == "task":
        return f"A {kind}" + (" with a discriminator" if settings.is_paired else "")
    return f"A {kind} ({', '.join(['custom' if name == 'own' else name, *_non_defaults(network)])})"


def _non_defaults(block: msgspec.Struct, always: Iterable[str] = (), without: Iterable[str] = ()) -> list[str]:
    """Format as `key value` the fields in `always`, and those that differ from their defaults."""
    defaults = {field.name: field.default for field in msgspec.structs.fields(block)}
    values: dict[str, Any] = msgspec.structs.asdict(block)
    keys = dict.fromkeys([*always, *(key for key, value in values.items() if value != defaults[key])])
    return [f"{key} {_format_value(values[key])}" for key in keys if key not in without]


def _settings_suffix(block: msgspec.Struct, always: Iterable[str] = (), without: Iterable[str] = ()) -> str:
    return f" ({', '.join(changed)})" if (changed := _non_defaults(block, always, without)) else ""


def _format_value(value: object) -> str:
    if isinstance(value, msgspec.Struct):
        return f"{value.__struct_config__.tag or ''}{_settings_suffix(value)}".strip()
    if isinstance(value, tuple | list):
        return f"[{', '.join(map(_format_value, value))}]"
    return f"{value:g}" if isinstance(value, float) else str(value).lower() if isinstance(value, bool) else str(value)


def _evaluation(results: Results) -> Iterator[str]:
    settings = results.settings
    verdicts = results.verdicts
    if privacy_mechanism(settings):
        yield "No metric was shared."
        return
    if settings.splits_one_dataset:
        yield f"The sites divided one dataset ({settings.data.name}, split {_format_value(settings.data.split)})."
    elif evaluators := [site for site in results.counted if _has_test_result(site, results)]:
        yield f"{_subject(evaluators, results)} evaluated on its own test data."
    if settings.data.folds:
        yield f"Training sites tested on fold {settings.data.fold} (counted from 0) of {settings.data.folds}."
    has_initial_weights = INITIAL_WEIGHTS in results.study.digests
    if has_initial_weights:
        where = "in no fold" if settings.data.folds else "left out of the test data where other test data remained"
        yield f"Samples that a site knew the given weights to have been trained on were {where}."
    if any(test.owner not in ("", site) for site, site_tests in results.tests.items() for test in site_tests):
        yield "Models that sites had trained alone were also tested at other sites."
    if best := vote(results.study.sites, BEST).step:
        yield f"The best {settings.unit} on the sites' validation data was {best:,}."

    comparisons = [one.overall for one in verdicts.values() if one.overall]
    if comparisons:
        compared = [site for site in results.counted if site.name in verdicts and verdicts[site.name].overall]
        yield f"{_subject(compared, results)} compared the joint model with training alone."
        yield verdict_text.method(verdicts, "site")
        if has_initial_weights:
            yield "Training alone also began from the given weights, so it has what these had learned at other sites."
        by_patient = ", in which each patient counts once (each sample, where the data names no patients)"
        unit = by_patient if all(one.patients is not None for one in comparisons) else ""
        yield (
            f"Each difference has a paired {verdict_text.INTERVAL}{unit}; the intervals are not corrected "
            "for multiple comparisons."
        )
        if doubts := doubts_by_site({name: one.overall.doubt for name, one in verdicts.items() if one.overall}):
            yield f"The interval is unreliable {doubts}."


def _has_test_result(site: SiteRecord, results: Results) -> bool:
    verdict = results.verdicts.get(site.name)
    tested = (by_worker for name, by_worker in results.run.measures.items() if not metrics.is_validation(name))
    return bool(verdict and verdict.overall) or site.name in results.tests or any(site.worker in one for one in tested)


def _disclosure(results: Results) -> Iterator[str]:
    settings = results.settings
    received = {
        "verdict": [site for site in results.study.sites if site.report and site.report.verdict],
        "curves": [site for site in results.study.sites if site.history],
        "class_metrics": [site for site in results.study.sites if site.by_class],
    }
    # A seat that only tests may send different message kinds from a seat that trains.
    allowed = [kind for site in results.study.sites for kind in outgoing_of(settings.at_site(site.worker)).kinds]
    outgoing = outgoing_of(settings)
    kinds = [kind for kind in in_order(allowed) if kind.name not in received]
    contents = dict.fromkeys(_summary(kind, outgoing) for kind in kinds if kind.with_noise is not WithNoise.PUBLIC)
    yield "The sites exchanged encrypted messages through a relay, which saw their addresses, times and sizes."
    yield (
        "Besides control messages, the settings allowed a site to send the following to the other sites and the "
        f"organiser: {'; '.join(contents)}."
    )
    optional = grouped((_subject(senders, results), SUMMARIES[name]) for name, senders in received.items() if senders)
    yield from (f"{who} also sent {'; '.join(what)}." for who, what in optional.items())
    yield closing_lines(outgoing)[-1].replace("this site", "a site")
    if any(name.endswith(".py") for name in results.study.digests):
        yield "This covers what degan sends, not what the study's custom code may do."

    if (epsilon := settings.privacy.epsilon) is not None:
        units = run_units.read(results.run.folder, settings)
        yield from (protection.guarantee(settings, units.unit), *units.sentences(), protection.assumption(settings))
        yield units.spending(epsilon)
    if settings.privacy.has_secure_sum:
        yield f"Updates were masked by a secure sum. {protection.NOT_REVIEWED}"
    elif settings.has_noise and not settings.has_epsilon:
        yield "Noise was added to the exchanged vectors (mode.noise)."
    elif settings.is_script:
        yield (
            "degan applied neither differential privacy nor secure aggregation. It does not report what the training "
            "script applied, such as DP-SGD with Opacus."
        )
    elif not settings.has_epsilon:
        yield "Neither differential privacy nor secure aggregation was used."


def _summary(kind: MessageKind, outgoing: Outgoing) -> str:
    settings = outgoing.settings
    can_summarise = not privacy_mechanism(settings) and not settings.mode.is_own
    return SUMMARIES.get(kind.name, outgoing.words(kind)) if can_summarise else outgoing.words(kind)


def _subject(sites: list[SiteRecord], results: Results) -> str:
    """The sites as the singular subject of a sentence."""
    if len(sites) == len(results.study.sites):
        return "Each site"
    return f"{'Each of' if len(sites) > 1 else 'The site'} {joined([site.name for site in sites])}"


def _software(results: Results) -> Iterator[str]:
    sites_by_version: dict[str, list[SiteRecord]] = {}
    for site in results.counted:
        if site.history is not None:
            versions = site.history.versions
            named = {"degan": versions.degan, "PyTorch": versions.torch, "Python": versions.python}
            sites_by_version.setdefault(
                joined([f"{name} {number}" for name, number in named.items() if number]), []
            ).append(site)
    for software, sites in sites_by_version.items():
        yield f"{_subject(sites, results)} last ran {software}." if software else ""
    if unknown := [site.name for site in results.counted if site.history is None and (site.report or site.step)]:
        yield f"The versions at {joined(unknown) if sites_by_version else 'the sites'} were not shared."
    if version := version_of("degan"):
        yield f"This report was written with degan {version}."
    if results.study.experiment:
        yield f"The digest of the settings and the code is {results.study.experiment}."
    yield "The file experiment.yaml has all settings."
