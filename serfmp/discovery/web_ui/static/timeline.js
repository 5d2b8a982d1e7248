// What has happened recently, newest first.

import { html } from "./dom.js";
import { filterShown, nothingMatches, pagedTable, table } from "./table.js";
import * as ui from "./widgets.js";

const RECENT_ROWS = 6;

const WORDS = new Map([
  ["join", "joined"],
  ["leave", "left"],
  ["tags", "tags changed"],
]);
const word = ({ kind, state }) => state || (WORDS.get(kind) ?? kind);

/** The choices of the menu: the kinds of entries and, for services, their states. */
const KINDS = ["join", "leave", "failed", "tags", "passing", "warning", "failing", "draining", "removed", "event"];

/** The groups of entries that the agent limits separately. */
const GROUPS = {
  member: "Changes of members",
  service: "Changes of services",
  tags: "Changes of tags",
  event: "User events",
};

function expandable(detail, whole) {
  const line = html("span", { class: "mono" }, detail);
  return whole ? html("details", {}, html("summary", {}, line), html("pre", {}, whole)) : line;
}

function when({ kind, at, since }) {
  return since && kind !== "gap" ? [ui.faint("between "), ui.time(since), ui.faint(" and "), ui.time(at)] : ui.time(at);
}

function subject({ kind, node, name, id, detail, text: whole, at, since, superseded }) {
  if (kind === "gap") {
    const effect = "It learned of changes late and in any order, and may have missed some.";
    return ["This agent was paused or stalled from ", ui.time(since), " to ", ui.time(at), ". ", effect];
  }
  const text = detail && [" ", expandable(detail, whole)];
  const burst = superseded > 0 && ui.faint(` (${ui.number(superseded + 1)} events merged into one)`);
  if (kind === "event") return ["User event ", ui.code(name), burst, text];
  const instance = id && id !== name && [" ", ui.code(id)];
  if (kind === "service") return ["Service ", ui.serviceLink(name), instance, " on ", ui.memberLink(node)];
  return ["Member ", ui.memberLink(node), text];
}

const COLUMNS = [
  { title: "Time", class: "narrow", cell: when },
  { title: "Change", class: "narrow", cell: (entry) => ui.state(word(entry)) },
  { title: "Subject", cell: subject },
];

/** Return a table with the last few of these entries. */
export function recentTable(entries) {
  return table(COLUMNS, entries.slice(-RECENT_ROWS).reverse(), (entry) => entry.number);
}

function droppedNotes({ timelineDropped }) {
  const note = ([group, until]) =>
    ui.paragraph(`${GROUPS[group]} are complete only after `, ui.time(until), ". Older ones were dropped.");
  const notes = Object.entries(timelineDropped).map(note);
  return notes.length > 0 && ui.card("Incomplete history", null, ui.body(notes));
}

export function timelineView({ cluster, route }) {
  const title = html("h1", {}, "Timeline");
  const scope = [
    `Recent changes as seen by ${cluster.node} since `,
    ui.time(cluster.timelineBegan),
    ". Earlier ones are unknown: the timeline starts again with the agent or its discovery process.",
  ];
  if (!cluster.timeline.length)
    return [title, droppedNotes(cluster), ui.card(null, null, ui.empty("No recorded changes", scope))];
  const kind = route.get("kind");
  const entries = cluster.timeline.filter((entry) => !kind || entry.kind === kind || entry.state === kind);
  const matches = new Set(filterShown(route, COLUMNS, entries));
  // What the filter seeks may have happened in a gap.
  const rows = cluster.timeline.filter((entry) => matches.has(entry) || entry.kind === "gap").reverse();
  return [
    title,
    ui.controls(
      ui.search(route, "node, service, event, tag or payload"),
      ui.choice("Kind", "kind", ["", ...KINDS], kind, (value) => word({ kind: value })),
    ),
    droppedNotes(cluster),
    ui.card(
      null,
      null,
      rows.length > 0 && !matches.size && nothingMatches(route),
      pagedTable(route, COLUMNS, rows, (entry) => entry.number),
    ),
    ui.paragraph(ui.faint(scope)),
  ];
}
