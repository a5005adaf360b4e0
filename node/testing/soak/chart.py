"""Draws the samples as an SVG image, with one panel per metric."""

import math
from collections.abc import Iterator
from html import escape

from .samples import Points, Samples, duration_s, quantile

TITLES = {
    "memory_mib": "Resident memory (MiB)",
    "descriptors": "File descriptors",
    "disk_mib": "Disk use without the log (MiB)",
    "log_mib": "Log (MiB)",
    "median_ms": "Median round trip (ms)",
    "slowest_ms": "Slowest round trip, including faults (ms)",
    "lag_s": "Lag of the standby (s)",
    "checker_mib": "Resident memory of the test itself (MiB)",
    "probe_ms": "A synced write outside the cluster (ms)",
    "cpu_probe_ms": "CPU time of a fixed computation (ms)",
}
COLORS = (
    *("#16b", "#8be", "#077", "#d50", "#fb6", "#a22", "#74b", "#d8c", "#492"),
    *("#000", "#999", "#cc0", "#853", "#f0a", "#0d8"),
)
WIDTH, PANEL_HEIGHT = 1060, 210
LEGEND_ROWS, LEGEND_COLUMN_WIDTH = 12, 130
LEFT, TOP, PLOT_WIDTH, PLOT_HEIGHT = 60, 32, 720, 150
POINTS_MAX = 240


def _tick(span: float) -> float:
    """Returns a round distance that divides the span into at most six parts."""
    unit = 10.0 ** math.floor(math.log10(span / 6))
    return next(unit * factor for factor in (1, 2, 5, 10, 20) if unit * factor * 6 >= span)


def _thin(points: Points, fraction: float) -> Points:
    size = math.ceil(len(points) / POINTS_MAX)
    chunks = [points[at : at + size] for at in range(0, len(points), size)]
    return [(it[-1][0], quantile((value for _, value in it), fraction)) for it in chunks]


def _text(x: float, y: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{escape(text)}</text>'


def _panel(series: dict[str, Points], end_s: float, colors: dict[str, str]) -> Iterator[str]:
    peak = max(value for points in series.values() for _, value in points) or 1
    tick, tick_minutes = _tick(peak), _tick(end_s / 60)
    ticks = math.ceil(peak / tick)

    def x(seconds: float) -> float:
        return seconds / end_s * PLOT_WIDTH

    def y(value: float) -> float:
        return (1 - value / (ticks * tick)) * PLOT_HEIGHT

    yield f'<rect width="{x(end_s / 4):.0f}" height="{PLOT_HEIGHT}" fill="#f2f2f2"/>'
    yield _text(4, 13, "warm-up")
    for value in (n * tick for n in range(ticks + 1)):
        yield f'<path d="M0 {y(value):.0f}h{PLOT_WIDTH}" stroke="#ddd"/>'
        yield _text(-6, y(value) + 4, f"{value:g}", "end")
    for minutes in (n * tick_minutes for n in range(int(end_s / 60 / tick_minutes) + 1)):
        yield _text(x(minutes * 60), PLOT_HEIGHT + 16, f"{minutes:g} min", "middle")
    for row, (subject, points) in enumerate(series.items()):
        color = colors.get(subject, COLORS[row * 3 % len(COLORS)])
        line = " ".join(f"{x(at):.0f},{y(value):.1f}" for at, value in points)
        yield f'<polyline points="{line}" fill="none" stroke="{color}"/>'
        left, top = PLOT_WIDTH + row // LEGEND_ROWS * LEGEND_COLUMN_WIDTH, row % LEGEND_ROWS * 13
        yield f'<path d="M{left + 10} {top + 6}h14" stroke="{color}" stroke-width="3"/>'
        yield _text(left + 30, top + 10, subject)


def draw(samples: Samples) -> str:
    metrics = [metric for metric in TITLES if metric in samples]
    colors = dict(zip(samples.get("restarts", {}), COLORS, strict=False))
    size = f'viewBox="0 0 {WIDTH} {PANEL_HEIGHT * len(metrics)}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="white"/>',
    ]
    for row, metric in enumerate(metrics):
        fraction = 1 if metric == "slowest_ms" else 0.5
        series = {subject: _thin(points, fraction) for subject, points in samples[metric].items()}
        parts.append(f'<g transform="translate({LEFT} {TOP + row * PANEL_HEIGHT})">')
        parts.append(f'<text y="-10" font-weight="bold">{TITLES[metric]}</text>')
        parts += [*_panel(series, duration_s(samples), colors), "</g>"]
    return "\n".join([*parts, "</svg>\n"])
