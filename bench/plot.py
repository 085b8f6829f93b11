"""Draws one bar chart for each case, as SVG."""

from html import escape

from cases import BOTH_MODES, CASES, GROWTH, SYSTEMS
from report import METRICS, Sample, Spread, by_round, number, spread

COLUMNS, PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH, ROW_HEIGHT, MARGIN = 2, 520, 150, 280, 20, 16
OURS, THEIRS = "#1f6fb2", "#a9b1ba"

# A label, a colour and the figure.
Bar = tuple[str, str, Spread]


def panels(samples: list[Sample]) -> list[tuple[str, str, list[Bar]]]:
    """Return the title, metric and bars of each chart."""
    def bars(metric: str, rows: list[tuple[str, str, str]]) -> list[Bar]:
        return [(label, OURS if system in BOTH_MODES else THEIRS, value) for label, case, system in rows
                if (value := spread(by_round(samples, case, system, metric).values()))]

    charts = [(case.title, case.metric, [(SYSTEMS[system], case.name, system) for system in SYSTEMS]) for case in CASES if not case.growth]
    charts += [(f"growth to {pair[1].title}", pair[0].metric, [(case.title, case.name, "raftmq") for case in pair]) for pair in GROWTH]
    return [(title, metric, found) for title, metric, rows in charts if (found := bars(metric, rows))]


def draw(title: str, metric: str, bars: list[Bar]) -> list[str]:
    scale = BAR_WIDTH / (max(value.high for _, _, value in bars) or 1)
    note = f"{METRICS[metric]}, {'higher' if metric == 'rate' else 'lower'} is better"
    parts = [f'<text y="12"><tspan font-weight="bold">{escape(title)}</tspan><tspan dx="8" fill="#57606a">{escape(note)}</tspan></text>']
    for row, (label, colour, value) in enumerate(bars, 1):
        y, low, high = row * ROW_HEIGHT, LABEL_WIDTH + value.low * scale, LABEL_WIDTH + value.high * scale
        parts += [
            f'<text x="{LABEL_WIDTH - 6}" y="{y + 12}" text-anchor="end">{escape(label)}</text>',
            f'<rect x="{LABEL_WIDTH}" y="{y}" width="{value.median * scale:.1f}" height="15" fill="{colour}"/>',
            f'<path d="M{low:.1f} {y + 4}v7m0-3.5H{high:.1f}m0-3.5v7" stroke="#24292f" fill="none"/>',
            f'<text x="{high + 6:.1f}" y="{y + 12}">{number(value.median)}</text>',
        ]
    return parts


def svg(samples: list[Sample]) -> str:
    charts, y = panels(samples), MARGIN + 2 * ROW_HEIGHT
    parts = [f'<text x="{MARGIN}" y="{MARGIN + 12}">Three replicas, 1 KiB unless noted. Bars are medians of the rounds, whiskers their range.</text>']
    for first in range(0, len(charts), COLUMNS):
        row = charts[first:first + COLUMNS]
        for column, chart in enumerate(row):
            parts += [f'<g transform="translate({MARGIN + column * PANEL_WIDTH} {y})">', *draw(*chart), "</g>"]
        y += (max(len(bars) for _, _, bars in row) + 2) * ROW_HEIGHT
    size = f'width="{COLUMNS * PANEL_WIDTH + 2 * MARGIN}" height="{y}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12" fill="#24292f">',
                      f'<rect {size} fill="white"/>', *parts, "</svg>\n"])
