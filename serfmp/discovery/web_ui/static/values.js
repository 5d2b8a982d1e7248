// The key-value store. The list has only the beginning of a long text, and a view of its own has all of it.

import { natural } from "./cluster.js";
import { html } from "./dom.js";
import { href } from "./route.js";
import { filterShown, pagedTable } from "./table.js";
import * as ui from "./widgets.js";

const PREVIEW_LINES = 5;

const valueLink = ({ key }, ...children) => ui.link(href("value", { name: key }), children);

const COLUMNS = [
  { title: "Key", class: "wide", sort: "key", key: (value) => natural(value.key), cell: (value) => ui.code(value.key) },
  { title: "Value", class: "wide", cell: content },
  {
    title: "Version",
    class: "mono labeled",
    sort: "version",
    key: (one) => one.version,
    // `serfmp value set -if-missing` writes version 1, which is no time.
    cell: (one) => (one.version === 1 ? ui.faint("default") : ui.time(one.version / 1000)),
  },
  {
    title: "Writer",
    class: "labeled",
    sort: "writer",
    key: (one) => natural(one.writer),
    cell: (one) => ui.memberLink(one.writer),
  },
  { title: "By", class: "labeled", sort: "by", key: (one) => natural(one.by), cell: (one) => one.by || "unknown" },
  { title: "Size", class: "number", sort: "size", key: (one) => one.size, cell: (one) => ui.count(one.size, "byte") },
];

/** Return the first lines of a value, with an ellipsis if more follows. */
function excerpt({ encoding, latin1, preview }) {
  const text = encoding === "binary" ? "" : (latin1 ?? preview);
  const lines = text.replace(/\n$/, "").split("\n");
  return lines.length > PREVIEW_LINES ? `${lines.slice(0, PREVIEW_LINES).join("\n")}…` : text;
}

const isCut = (value) => excerpt(value).endsWith("…");

function content(value) {
  if (value.encoding === "binary") return [ui.faint("binary"), " ", valueLink(value, "Details")];
  if (!value.size) return ui.faint("empty");
  const note = value.encoding === "latin-1" && ui.faint(" Latin-1");
  const more = isCut(value) && [" ", valueLink(value, "Show all")];
  return html("div", { class: "content" }, ui.code(excerpt(value)), note, more);
}

function whole({ key, encoding, latin1, text }) {
  if (encoding === "binary")
    return ui.paragraph("This value is binary. To read it, run ", ui.code(`serfmp value get ${key} > FILE`), ".");
  const note = encoding === "latin-1" && ui.paragraph(ui.faint("This value is not UTF-8, so it is shown as Latin-1."));
  return [note, html("pre", {}, latin1 ?? text)];
}

/** Return the values that match the filter, or that the agent has `found` for it. */
function matching(route, values, found) {
  const shown = filterShown(route, COLUMNS, values);
  const keys = new Set([...found, ...shown].map(({ key }) => key));
  return values.filter(({ key }) => keys.has(key));
}

export function valuesView({ cluster, agent, route }) {
  if (!cluster.hasOrchestration) return [html("h1", {}, "Values"), ui.needsOrchestration("Values")];
  const poll = agent.poll("values");
  const show = ({ values }) => {
    if (!values.length) return ui.empty("No values yet", "Try ", ui.code("serfmp value set app/color blue"), ".");
    const list = (found) => pagedTable(route, COLUMNS, matching(route, values, found), (value) => value.key, "key");
    const q = route.get("q").trim();
    if (!q || !values.some(isCut)) return list([]);
    // Only the agent can search beyond a preview.
    return ui.answer(agent.poll(`values?${new URLSearchParams({ q })}`), (found) => list(found.values));
  };
  return [
    html("h1", {}, "Values ", poll.data && ui.faint(ui.number(poll.data.values.length))),
    poll.data?.values.length > 0 && ui.controls(ui.search(route, "key, value, writer or user")),
    ui.card(null, null, ui.answer(poll, show)),
  ];
}

export function valueView({ cluster, agent, route }) {
  const key = route.get("name");
  if (!cluster.hasOrchestration || !key) return valuesView({ cluster, agent, route });
  const show = ({ values: [value] }) => {
    if (!value) return ui.empty("Value not found", ui.link(href("values"), "See all"));
    const facts = COLUMNS.slice(2).map(({ title, cell }) => [title, cell(value)]);
    return [ui.body(ui.facts(facts)), ui.body(whole(value))];
  };
  const poll = agent.poll(`values?${new URLSearchParams({ key })}`);
  return [html("h1", {}, key), ui.card(null, null, ui.answer(poll, show))];
}
