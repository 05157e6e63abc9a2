"""Chooses an experiment from the options, the dataset and the machine. It has no I/O, no clock and no torch.

workers (team) -> the file without data (template) -> size, width, batch (networks) -> parts, slack (exchange)
-> steps, evaluations (length) -> what the user must check (summary)
"""

from degan.errors import UsageError
from degan.planning import exchange, length, networks, pretrained, summary, team, template, warm_start
from degan.planning.draft import Draft
from degan.planning.inputs import Dataset, Machine, Options, Plan
from degan.settings.schema.experiment import Kind
from degan.settings.schema.models import RESNET


def plan(options: Options, dataset: Dataset | None, machine: Machine) -> Plan:
    """`dataset` is None if the data is not on this machine. Raises UsageError: the options do not fit the data."""
    kind = options.kind or (dataset.kind if dataset else None)
    warnings = list(dataset.warnings) if dataset else []
    if (why := machine.missing_weights.get(RESNET)) and kind == "photos" and not options.fixed:
        warnings.append(f"{why}; the file has the recipe for drawings, which needs no weights")
        kind = "drawings"
    elif why:
        warnings.append(f"{why}; the run needs these pretrained weights")

    workers = team.choose(options, dataset, machine, has_recipe=kind is not None)
    draft = Draft(options, dataset, machine, workers, template.blocks_for(options, workers.workers, kind))
    draft = _from_earlier_run(draft, kind) if kind and options.base is not None else _from_template(draft, kind)
    return Plan(draft.blocks, summary.lines(draft), [*warnings, *draft.warnings])


def _from_template(draft: Draft, kind: Kind | None) -> Draft:
    options, dataset = draft.options, draft.found
    draft = _with_data(draft) if dataset else _without_data(draft)
    if kind:
        draft = networks.fit(draft, kind)
    if dataset and options.epsilon is None:
        draft = pretrained.fit_classifier(draft) if draft.settings.is_discriminant else length.fit(exchange.fit(draft))
    return draft


def _from_earlier_run(draft: Draft, kind: Kind) -> Draft:
    draft = warm_start.restricted(draft)
    if draft.found and not {"images", "labels", "classes", "fit"}.isdisjoint(draft.options.changes):
        draft = _with_data(draft)
    return warm_start.fit(draft, kind)


def _with_data(draft: Draft) -> Draft:
    """Write down how the data was read."""
    options, dataset = draft.options, draft.dataset
    if options.classify and options.is_folder and (classes := len(dataset.classes)) < 2:
        raise UsageError(f"--classify needs two or more classes, and the images have {classes}; sort them into folders")
    guessed = {f"data.{key}": value for key, value in dataset.guessed.items()}
    if guessed and options.hosts:
        draft = draft.warn("the other hosts have other files, so give this host's worker those lines with --set")
    elif guessed:
        draft = draft.set(guessed).warn(f"the guesses are written to the file as settings; check {', '.join(guessed)}")

    if options.epsilon is not None:
        return pretrained.fit_private(draft, options.epsilon)
    return draft.set({f"data.{key}": value for key, value in dataset.declared.items()})


def _without_data(draft: Draft) -> Draft:
    options = draft.options
    if options.epsilon is not None:
        return draft
    if options.minutes:
        raise UsageError(
            "--minutes: the run cannot be timed without its data; leave it out, and set run.minutes in the file"
        )
    draft = draft.say("time: the run cannot be timed without its data; once it trains, it shows the time left")
    if options.kind:
        return draft.note("the run downloads pretrained weights; for an offline machine see degan fetch --help")
    if options.is_folder and not options.classify:
        return draft.note("this DCGAN is unconditional; --kind photos or --kind drawings keeps the classes")
    return draft
