// The network coordinates of the living members, in two dimensions. The value of a tag sets shape and color.

import { compare, groupBy, ordinaryTags } from "./cluster.js";
import { html, svg } from "./dom.js";
import { project } from "./projection.js";
import { href } from "./route.js";
import * as ui from "./widgets.js";

/** A shape for each of the most common values, and the last one for all others. */
const SHAPES = [
  "M-6 0a6 6 0 1 0 12 0a6 6 0 1 0-12 0",
  "M-5.5-5.5h11v11h-11z",
  "M0-7 7 5.5h-14z",
  "M0-7.5 7.5 0 0 7.5-7.5 0z",
  "M0 7 7-5.5h-14z",
  "M-2-7h4v5h5v4h-5v5h-4v-5h-5v-4h5z",
];
const OTHERS = SHAPES.length - 1;

/** Maximum number of points that have labels and are links. */
const LABEL_LIMIT = 40;
const LABEL_LETTERS = 20;
const TAG_LIMIT = 50;
const [MARGIN_PX, LETTER_PX, LINE_PX] = [48, 8, 15];

/** Seconds that the map spans at least: new agents all start at one point. */
const LEAST_SPAN = 1e-5;

const projections = new WeakMap();

/** Return the keys of tags, first those that divide the points into a few groups. */
function tagKeys(points) {
  const byKey = groupBy(
    points.flatMap((point) => [...point.tags]),
    ([key]) => key,
  );
  const sizes = [...byKey].map(([key, pairs]) => [key, new Set(pairs.map(([, value]) => value)).size]);
  const merit = (size) => (size <= SHAPES.length && size < points.length ? size : 0);
  sizes.sort(([a, aSize], [b, bSize]) => merit(bSize) - merit(aSize) || compare(a, b));
  return sizes.slice(0, TAG_LIMIT).map(([key]) => key);
}

/** Return the groups of points for a tag, each with a title and the number of its shape. */
function groupPoints(points, key) {
  const groups = [...groupBy(points, (point) => point.tags.get(key))];
  const named = groups.filter(([value]) => value !== undefined);
  const common = named.sort(([a, x], [b, y]) => y.length - x.length || compare(a, b)).slice(0, OTHERS);
  common.sort(([a], [b]) => compare(a, b));
  const rest = groups.filter((group) => !common.includes(group)).flatMap(([, those]) => those);
  return [
    ...common.map(([value, those], shape) => ({ title: `${key}=${value}`, shape, points: those })),
    { title: common.length ? "others" : "members", shape: common.length ? OTHERS : 0, points: rest },
  ].filter((group) => group.points.length);
}

const mark = (shape) => svg("path", { class: `mark group-${shape}`, d: SHAPES[shape] });

/** Return a label beside a point where it covers none of the `taken` boxes, and take that place. */
function label({ node, x, y }, taken, width) {
  const letters = [...node];
  const text = letters.length > LABEL_LETTERS ? `${letters.slice(0, LABEL_LETTERS - 1).join("")}…` : node;
  const size = Math.min(letters.length, LABEL_LETTERS) * LETTER_PX;
  for (const [dx, dy] of [
    [17, 0],
    [-17 - size, 0],
    [-size / 2, -21],
    [-size / 2, 21],
  ]) {
    const box = { left: x + dx, right: x + dx + size, y: y + dy };
    const covers = (other) => box.left < other.right && other.left < box.right && Math.abs(box.y - other.y) < LINE_PX;
    if (box.left > 0 && box.right < width && !taken.some(covers)) {
      taken.push(box);
      return svg("text", { x: dx + size / 2, y: dy + 4, "text-anchor": "middle" }, text);
    }
  }
  return null;
}

function drawing(points, groups, local, width) {
  const height = Math.max(300, Math.min(width, window.innerHeight - 340, 620));
  const [xs, ys] = [0, 1].map((axis) => points.map((point) => point.place[axis]));
  const span = (values) => Math.max(Math.max(...values) - Math.min(...values), LEAST_SPAN);
  const middle = (values) => (Math.max(...values) + Math.min(...values)) / 2;
  const zoom = Math.min((width - 2 * MARGIN_PX) / span(xs), (height - 2 * MARGIN_PX - 24) / span(ys));
  const [centerX, centerY] = [middle(xs), middle(ys)];
  for (const point of points) {
    point.x = Math.round(width / 2 + (point.place[0] - centerX) * zoom);
    point.y = Math.round(height / 2 - 12 + (point.place[1] - centerY) * zoom);
  }
  const power = 10 ** Math.floor(Math.log10(140 / zoom));
  const step = [5, 2, 1].map((factor) => factor * power).find((seconds) => seconds * zoom <= 140) ?? power;
  const stepPx = step * zoom;
  let grid = "";
  for (let x = 20; x < width; x += stepPx) grid += `M${x.toFixed(1)} 0V${height}`;
  for (let y = height - 16; y > 0; y -= stepPx) grid += `M0 ${y.toFixed(1)}H${width}`;

  const isSmall = points.length <= LABEL_LIMIT;
  const taken = points.map(({ x, y }) => ({ left: x - 7, right: x + 7, y }));
  const draw = (point, { shape, title }) => {
    const isLocal = point.node === local;
    const attributes = {
      href: href("member", { name: point.node }),
      tabindex: !isSmall && -1,
      transform: `translate(${point.x} ${point.y})${isSmall || isLocal ? "" : " scale(0.6)"}`,
      "data-key": point.node,
    };
    const ring = isLocal && svg("circle", { class: "self", r: 11 });
    const name = (isSmall || isLocal) && label(point, isSmall ? taken : [], width);
    return svg("a", attributes, svg("title", {}, `${point.node}, ${title}`), mark(shape), ring, name);
  };
  const marked = groups.flatMap((group) => group.points.map((point) => [point, group]));
  marked.sort(([a], [b]) => (a.node === local) - (b.node === local)); // so that no other point covers this agent
  return svg(
    "svg",
    { class: "map", viewBox: `0 0 ${width} ${height}`, role: "group", "aria-label": "Members by network distance" },
    svg("path", { class: "grid", d: grid }),
    marked.map(([point, group]) => draw(point, group)),
    svg("path", { class: "scale", d: `M20 ${height - 22}v6h${stepPx.toFixed(1)}v-6` }),
    svg("text", { x: 28 + Math.round(stepPx), y: height - 14 }, ui.milliseconds(step)),
  );
}

function legend(groups) {
  const item = (shape, ...words) =>
    html("li", {}, svg("svg", { class: "map", viewBox: "-8 -8 16 16", "aria-hidden": "true" }, shape), words);
  const items = groups.map(({ shape, title, points }) => item(mark(shape), title, " ", ui.faint(`(${points.length})`)));
  return html("ul", { class: "legend" }, items, item(svg("circle", { class: "self", r: 7 }), "this agent"));
}

export function mapView({ cluster, agent, route, width }) {
  const title = html("h1", {}, "Map");
  const poll = agent.poll("coordinates");
  const coordinates = poll.data?.coordinates ?? [];
  if (coordinates.length && !projections.has(coordinates)) {
    projections.set(coordinates, project(coordinates.map((coordinate) => coordinate.vector)));
  }
  const points = coordinates.flatMap(({ node }, index) => {
    const [member, place] = [cluster.members.get(node), projections.get(coordinates)[index]];
    const isShown = member?.status === "alive" && place.every(Number.isFinite);
    return isShown ? [{ node, place, tags: new Map(ordinaryTags(member)) }] : [];
  });
  if (points.length < 2) {
    const advice = ["The map needs two live members without ", ui.code("disable_coordinates"), ", and a few probes."];
    return [
      title,
      ui.card(
        null,
        null,
        ui.answer(poll, () => ui.empty("No latency data yet", advice)),
      ),
    ];
  }
  const keys = tagKeys(points);
  const key = route.get("tag") || keys[0];
  const groups = groupPoints(points, key);
  const show = () => [drawing(points, groups, cluster.node, width), ui.body(legend(groups))];
  const share =
    poll.data.total > points.length && `Showing ${points.length} of ${ui.number(poll.data.total)} live members.`;
  return [
    title,
    keys.length > 0 && ui.controls(ui.choice("Mark by tag", "tag", keys, key)),
    ui.card(null, null, ui.answer(poll, show)),
    ui.paragraph(
      ui.faint("Distances approximate latency. Members can be further apart than a flat map shows. ", share),
    ),
  ];
}
