"""Renders a run as notebook cell output: its state, its metrics, and the top of its report."""

from degan.reports.assessment import status_of
from degan.reports.page import render
from degan.reports.pages.run_page import render_report, render_sections
from degan.reports.sections import samples
from degan.reports.text import finite, join_dotted, metric_label
from degan.storage.runs import facts, state
from degan.storage.runs.folder import Run

SHOWN_SECTIONS = ("samples", "verdict", "confusion", "classes", "quality")


def cell_output(run: Run) -> str:
    """Render the HTML. The report's sections are in a sandboxed iframe, so their CSS does not affect the notebook."""
    status = status_of(run, state.run_state(run))
    curves = {name: facts.curve(run, name) for name in facts.metric_names(run)}
    rows = [
        (metric_label(name), finite(curve[0].value), finite(curve[-1].value)) for name, curve in curves.items() if curve
    ]

    # A notebook is shared with its outputs.
    shown = samples.without_reals(run) if samples.has_private_reals(run) else run
    parts = {name: html for name, html in render_sections(shown, SHOWN_SECTIONS).items() if html}
    page = render_report(run, parts)
    return render(
        "notebook.html",
        folder=run.folder,
        state=join_dotted(f"{status.name} {status.without}".strip(), status.steps, status.time, status.assessment),
        why=status.why,
        rows=rows,
        # Without a base, a link within the frame would load the notebook's own page.
        page=page.replace("<head>", '<head><base href="about:srcdoc">', 1) if parts else "",
    )
