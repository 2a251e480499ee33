"""The report as one HTML page without scripts or external resources.

Outputs of models are untrusted. The templates escape every text and attribute, and the page's
content security policy blocks all requests.
"""

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.intervals import percent
from agentraft_ray._util.terminal import one_line
from agentraft_ray.evaluation._faults import report_text as wording
from agentraft_ray.evaluation._faults.summary import Comparison, EvaluationSummary
from agentraft_ray.evaluation._faults.trials import Evaluation


def render_html(
    evaluation: Evaluation, summary: EvaluationSummary, comparison: Comparison | None
) -> str:
    """Return the report as a self-contained page, or raise `MissingExtra`."""
    with importing_extra("An HTML report", "report"):
        import jinja2  # noqa: PLC0415 - optional dependency

    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("agentraft_ray.evaluation._faults"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=_visible,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters.update(percent=percent, formatted=format)
    environment.globals.update(wording=wording)
    tested = dict.fromkeys(cell.step for cell in summary.matrix)
    return environment.get_template("report.html").render(
        evaluation=evaluation,
        summary=summary,
        comparison=comparison,
        faults=list(dict.fromkeys(cell.fault for cell in summary.matrix)),
        steps=[step for step in dict.fromkeys([*evaluation.steps, *tested]) if step in tested],
        cells={(cell.fault, cell.step): cell for cell in summary.matrix},
    )


def _visible(value: object) -> object:
    """Write hidden characters as code points, except in the HTML that a macro returns."""
    return value if hasattr(value, "__html__") else one_line(str(value))
