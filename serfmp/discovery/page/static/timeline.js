// What has happened recently, newest first.

import { html } from "./dom.js";
import { filterShown, pagedTable, table } from "./table.js";
import * as ui from "./widgets.js";

const RECENT_ROWS = 6;

const WORDS = new Map([
  ["join", "joined"],
  ["leave", "left"],
  ["tags", "tags changed"],
]);
const word = ({ kind, state }) => state || (WORDS.get(kind) ?? kind);

function subject({ kind, node, name, id, detail }) {
  const text = detail && [" ", html("span", { class: "mono" }, detail)];
  if (kind === "event") return ["User event ", ui.code(name), text];
  const instance = id && id !== name && [" ", ui.code(id)];
  if (kind === "service") return ["Service ", ui.serviceLink(name), instance, " on ", ui.memberLink(node)];
  return ["Member ", ui.memberLink(node), text];
}

const COLUMNS = [
  { title: "Time", class: "narrow", cell: (entry) => ui.time(entry.at) },
  { title: "Change", class: "narrow", cell: (entry) => ui.state(word(entry)) },
  { title: "Subject", cell: subject },
];

/** Return a table with the last few of these entries. */
export function recentTable(entries) {
  return table(COLUMNS, entries.slice(-RECENT_ROWS).reverse(), (entry) => entry.number);
}

export function timelineView({ cluster, route }) {
  const title = html("h1", {}, "Timeline");
  const scope = [
    `Recent changes as seen by ${cluster.node} since `,
    ui.time(cluster.timelineBegan),
    ". Earlier ones are unknown: the timeline starts again with the agent or its discovery process.",
  ];
  if (!cluster.timeline.length) return [title, ui.card(null, null, ui.empty("No recorded changes", scope))];
  const kind = route.get("kind");
  const entries = cluster.timeline.filter((entry) => !kind || entry.kind === kind).reverse();
  const rows = filterShown(route, COLUMNS, entries);
  return [
    title,
    ui.controls(
      ui.search(route, "node, service, event, tag or payload"),
      ui.choice("Kind", "kind", ["", "join", "leave", "failed", "tags", "service", "event"], kind),
    ),
    ui.card(
      null,
      null,
      pagedTable(route, COLUMNS, rows, (entry) => entry.number),
    ),
    ui.paragraph(ui.faint(scope)),
  ];
}
