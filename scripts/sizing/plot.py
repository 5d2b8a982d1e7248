"""Draws figures over the size of a cluster as an SVG, with logarithmic axes.

The picture has no background. Its colors are of medium brightness, so that it is legible on light and on dark pages.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Final

PANEL_WIDTH: Final = 430
HEIGHT: Final = 340
LEFT, RIGHT, TOP, BOTTOM = 62, 300, 40, 290
"""Edges of the axes within a panel. The names of the lines stand to their right."""
LINE_HEIGHT: Final = 15
GRAY: Final = "#737b85"
COLORS: Final = ("#d9534f", "#b8770a", "#2f8f5b", "#3a82d6", "#a565d2", "#1b8f9c")

Lines = Mapping[str, Mapping[int, float]]
"""The value for each number of members, by the name of the line. The last value is calculated."""


def draw(panels: Mapping[str, Lines]) -> str:
    """Return the picture, with a panel for each title."""
    width = PANEL_WIDTH * len(panels)
    size = f'width="{width}" height="{HEIGHT}" viewBox="0 0 {width} {HEIGHT}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="{GRAY}">',
        f"<title>{escape('; '.join(panels))}</title>",
    ]
    for number, (title, lines) in enumerate(panels.items()):
        parts += [f'<g transform="translate({number * PANEL_WIDTH})">', *_draw_panel(title, lines), "</g>"]
    return "\n".join([*parts, "</svg>\n"])


def _draw_panel(title: str, lines: Lines) -> Iterator[str]:
    sizes = sorted({size for line in lines.values() for size in line})
    values = [value for line in lines.values() for value in line.values() if 0 < value < math.inf]
    low, high = math.floor(math.log10(min(values))), math.ceil(math.log10(max(values)))

    def to_x(size: int) -> float:
        return LEFT + (RIGHT - LEFT) * math.log(size / sizes[0]) / math.log(sizes[-1] / sizes[0])

    def to_y(value: float) -> float:
        return BOTTOM - (BOTTOM - TOP) * (math.log10(value) - low) / (high - low)

    yield _text(LEFT, TOP - 20, title, 'font-weight="bold"')
    for value in (10**power for power in range(low, high + 1)):
        yield _path([(LEFT, to_y(value)), (RIGHT, to_y(value))], f'stroke="{GRAY}" opacity="0.3"')
        yield _text(LEFT - 10, to_y(value) + 4, f"{value:,}", 'text-anchor="end"')
    for size in sizes:
        yield _text(to_x(size), BOTTOM + 20, f"{size:,}", 'text-anchor="middle"')
    yield _text((LEFT + RIGHT) / 2, BOTTOM + 40, "members (dashed: calculated)", 'text-anchor="middle"')
    name_y = -math.inf
    for color, (name, line) in zip(COLORS, sorted(lines.items(), key=lambda item: -item[1][sizes[-1]]), strict=False):
        points = [(to_x(size), to_y(value)) for size, value in line.items() if 0 < value < math.inf]
        if not points:
            continue
        simulated = points[:-1] if line[sizes[-1]] < math.inf else points
        yield _path(simulated, f'stroke="{color}" stroke-width="2"')
        yield _path(points[len(simulated) - 1 :], f'stroke="{color}" stroke-width="2" stroke-dasharray="5 4"')
        yield from (f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{color}"/>' for x, y in simulated)
        name_y = max(name_y + LINE_HEIGHT, points[-1][1] + 4)
        yield _text(RIGHT + 8, name_y, name, f'fill="{color}"')


def _text(x: float, y: float, text: str, attributes: str) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {attributes}>{escape(text)}</text>'


def _path(points: Sequence[tuple[float, float]], attributes: str) -> str:
    return f'<polyline points="{" ".join(f"{x:.1f},{y:.1f}" for x, y in points)}" fill="none" {attributes}/>'
