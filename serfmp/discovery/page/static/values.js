// The retained values. The agent sends only the beginning of a long text.

import { natural } from "./cluster.js";
import { html } from "./dom.js";
import { pagedTable } from "./table.js";
import * as ui from "./widgets.js";

const COLUMNS = [
  { title: "Key", class: "wide", sort: "key", key: (value) => natural(value.key), cell: (value) => ui.code(value.key) },
  { title: "Value", class: "wide", cell: content },
  {
    title: "Version",
    class: "mono labeled",
    sort: "version",
    key: (one) => one.version,
    cell: (one) => ui.time(one.version / 1000),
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

function content({ preview }) {
  if (preview === null) return ui.faint("binary");
  return preview === "" ? ui.faint("empty") : html("div", { class: "content" }, ui.code(preview));
}

/** Return the values that match the filter. Only the agent can search beyond a preview. */
function matching(agent, route, values) {
  const q = route.get("q").trim();
  const isCut = q && values.some(({ preview }) => preview?.endsWith("…"));
  const found = (isCut && agent.poll(`values?${new URLSearchParams({ q })}`).data?.values) || [];
  const shown = route.filter(values, (value) => `${value.key} ${value.preview ?? ""} ${value.writer} ${value.by}`);
  const keys = new Set([...found, ...shown].map(({ key }) => key));
  return values.filter(({ key }) => keys.has(key));
}

export function valuesView({ cluster, agent, route }) {
  if (!cluster.hasOrchestration) return [html("h1", {}, "Values"), ui.needsOrchestration("Values")];
  const poll = agent.poll("values");
  const show = ({ values }) => {
    if (!values.length) return ui.empty("No values yet", "Try ", ui.code("serfmp value set app/color blue"), ".");
    const rows = matching(agent, route, values);
    return pagedTable(route, COLUMNS, rows, (value) => value.key, "key");
  };
  return [
    html("h1", {}, "Values ", poll.data && ui.faint(ui.number(poll.data.values.length))),
    poll.data?.values.length > 0 && ui.controls(ui.search(route, "key, value, writer or user")),
    ui.card(null, null, ui.answer(poll, show)),
  ];
}
