"""Cross-site tests: the matrix of lone models (each trained at one site only), and the results of test-only sites."""

from collections.abc import Iterator, Mapping, Sequence

from degan.features.verdict import model_tests
from degan.features.verdict.model_tests import Estimate, ModelTest
from degan.reports import text
from degan.reports.blocks import Cell, Row, Table
from degan.reports.text import metric_value, printable
from degan.storage.runs import metrics

# Test results by the name of the site that ran the tests.
type Tests = Mapping[str, Sequence[ModelTest]]

MODEL_LABELS = {"joint": "final model", "best": "best model", "given": "given model"}
INTERVAL_NOTE = "In brackets: the 95% interval, in which each patient counts once."


def matrix(tests: Tests, note: str = "") -> Table | None:
    """A row for each lone model and one for the joint model, and a column for each site; None without lone models."""
    tested = model_tests.build_matrix(tests)
    if tested is None:
        return None
    models = {
        f"{printable(owner)} alone": [tested.cells.get((owner, site)) for site in tested.sites]
        for owner in tested.owners
    }
    if tested.joint:
        models["together"] = [tested.joint.get(site) for site in tested.sites]
    estimates = {
        name: [test.metrics.get(tested.metric) if test else None for test in row] for name, row in models.items()
    }
    values = [one.value for row in estimates.values() for one in row if one and one.value is not None]
    best = max(values, default=0.0) if tested.better == "higher" else min(values, default=0.0)
    spread = max(values, default=0.0) - min(values, default=0.0)

    def cell(estimate: Estimate | None, test: ModelTest | None) -> Cell:
        if test is None or estimate is None or estimate.value is None:
            return Cell(text.DASH)
        share = 1 - 0.9 * abs(estimate.value - best) / spread if spread else 1.0
        remarks = [_interval(tested.metric, estimate), f"n = {test.cases:,}"]
        return Cell(metric_value(tested.metric, estimate.value), share=share, after="\n".join(filter(None, remarks)))

    rows: list[Row] = [[name, *map(cell, estimates[name], row, strict=False)] for name, row in models.items()]
    notes = [
        f"The {printable(text.word(tested.metric))} of each model on each site's test data; {tested.better} is better, "
        f"and darker. {INTERVAL_NOTE} A dash: not tested there, or undefined.",
        *(
            f"The sites tested different lone models of {printable(owner)}; only tests of its current one are shown."
            for owner in tested.conflicts
        ),
        note,
    ]
    head = ["model", *(f"at {site}" for site in tested.sites)]
    return Table(head, rows, "Across sites", " ".join(filter(None, notes)), "matrix by-class stacked")


def test_sites_table(tests: Tests, note: str = "") -> Table | None:
    """The results of the sites that did not train, with their intervals; None without any."""
    site_tests = [
        (site, test) for site, tests_at_site in tests.items() for test in tests_at_site if test.model in MODEL_LABELS
    ]
    if not site_tests:
        return None
    names = list(dict.fromkeys(name for _, test in site_tests for name in test.metrics))
    has_seen = any(test.seen for _, test in site_tests)
    head = ["site", "model", "test samples", "patients", *(["left out"] if has_seen else [])]
    head += [printable(text.word(name)) for name in names]

    rows: list[Row] = []
    for site, test in site_tests:
        counts = [test.cases, test.patients, *([test.seen] if has_seen else [])]
        results = [_estimate_cell(name, test.metrics.get(name)) for name in names]
        rows.append([site, MODEL_LABELS[test.model], *map(text.count, counts), *results])
    no_ids_note = (
        "Without patient IDs, each sample counts as a patient."
        if any(one.cases == one.patients for _, one in site_tests)
        else ""
    )
    notes = [
        INTERVAL_NOTE,
        no_ids_note,
        "Left out: samples of patients whom the model has seen." if has_seen else "",
        note,
    ]
    return Table(head, rows, "Tests without training", " ".join(filter(None, notes)), "stacked")


def csv_rows(tests: Tests) -> Iterator[dict[str, float | str | None]]:
    """One row for each site, model and metric, for a CSV file."""
    for site, tests_at_site in tests.items():
        for test in tests_at_site:
            for name, estimate in test.metrics.items():
                yield {
                    "site": site,
                    "model": test.model,
                    "trained_at": test.owner,
                    "metric": metrics.plain(name),
                    "value": estimate.value,
                    "low": estimate.low,
                    "high": estimate.high,
                    "test_samples": test.cases,
                    "patients": test.patients,
                    "left_out": test.seen,
                    **({"remark": estimate.doubt} if estimate.doubt else {}),
                }


def _estimate_cell(name: str, estimate: Estimate | None) -> Cell:
    if estimate is None or estimate.value is None:
        return Cell(text.DASH)
    return Cell(metric_value(name, estimate.value), after=_interval(name, estimate))


def _interval(name: str, estimate: Estimate) -> str:
    if estimate.low is None or estimate.high is None:
        return f"(no interval: {printable(estimate.doubt)})" if estimate.doubt else ""
    bounds = f"{metric_value(name, estimate.low).rstrip('%')} to {metric_value(name, estimate.high).rstrip('%')}"
    return f"({'; '.join(filter(None, [bounds, printable(estimate.doubt)]))})"
