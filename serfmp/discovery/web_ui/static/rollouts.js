// The list of rollouts, and the progress of one by node.

import { natural } from "./cluster.js";
import { html } from "./dom.js";
import { href } from "./route.js";
import { filterShown, nothingMatches, pagedTable, table } from "./table.js";
import * as ui from "./widgets.js";

/** Maximum number of problems that are listed. Each silent node is one. */
const PROBLEM_ROWS = 5;

/** Return who has started a rollout. Records from early releases have only the node of their agent. */
function author({ user, host, origin }) {
  return user || host ? `${user}@${host}` : origin;
}

function progress({ counts }) {
  return html("div", { class: "progress" }, ui.bar(Object.entries(counts)), ui.tally(Object.entries(counts)));
}

const rolloutName = ({ id, name, payload, rollback }) => [
  ui.link(href("rollout", { id }), name),
  " ",
  payload && ui.code(payload),
  rollback && ui.faint(" rollback"),
];

const ROLLOUT_COLUMNS = [
  { title: "Rollout", cell: rolloutName },
  { title: "State", cell: (rollout) => ui.state(rollout.status_text) },
  { title: "Started", cell: (rollout) => [ui.time(rollout.created), ui.faint(" by ", author(rollout))] },
  { title: "ID", class: "mono", cell: (rollout) => rollout.id },
  { title: "Nodes", class: "wide third", cell: progress },
];

export const rolloutTable = (rollouts) => table(ROLLOUT_COLUMNS, rollouts, (rollout) => rollout.id);

const releaseName = ({ name, payload }) => [name, " ", payload && ui.code(payload)];

/** A host that a later rollout took off the desired release is as well as that run. */
function standing({ state, last_run: run }) {
  if (!run) return ui.state(state);
  return run === "ok" ? ui.state(state, "other release") : ui.state(run);
}

const LACKING_COLUMNS = [
  { title: "Node", cell: (row) => ui.memberLink(row.node) },
  { title: "Lacks", class: "labeled", cell: (row) => releaseName(row.release) },
  { title: "State", cell: standing },
  { title: "Reason", class: "wide", cell: (row) => row.detail },
];

export const lackingTable = (hosts) => table(LACKING_COLUMNS, hosts, (row) => `${row.release.name} ${row.node}`);

const previous = (one) => one.previous && [ui.code(one.previous), one.undoes_previous && ui.faint(" rolled back")];

const DESIRED_COLUMNS = [
  { title: "Release", cell: releaseName },
  {
    title: "Rollout",
    class: "labeled",
    cell: ({ id }) => html("a", { class: "whole", href: href("rollout", { id }) }, id),
  },
  { title: "Previous", class: "labeled", cell: previous },
  {
    title: "Installed on",
    class: "wide labeled",
    cell: (one) => `${ui.number(one.installed)} of ${ui.count(one.hosts, "host")}`,
  },
];

function desiredCards(route, desired = []) {
  const releases = filterShown(route, DESIRED_COLUMNS, desired);
  const lacking = desired.flatMap((release) => release.lacking.map((host) => ({ ...host, release })));
  const hosts = filterShown(route, LACKING_COLUMNS, lacking);
  const advice = ui.advice(desired.flatMap((release) => release.advice));
  const listed = table(DESIRED_COLUMNS, releases, (release) => release.name);
  return [
    releases.length > 0 && ui.card("Desired releases", null, listed),
    hosts.length > 0 &&
      ui.card("Hosts missing a desired release", null, lackingTable(hosts), advice && ui.body(advice)),
  ];
}

const RELEASE_COLUMNS = [
  { title: "Node", sort: "node", key: (row) => natural(row.node), cell: (row) => ui.memberLink(row.node) },
  { title: "Last run", sort: "state", key: (row) => ui.rankOf(row.state), cell: (row) => ui.state(row.state) },
  {
    title: "Release",
    class: "wide",
    sort: "release",
    key: (row) => natural(`${row.name} ${row.label}`),
    cell: ({ name, label, payload }) => [name, " ", html("code", { title: payload }, label)],
  },
];

function releasesCard(route, releases = []) {
  const all = releases.flatMap((release) => release.nodes.map((node) => ({ ...release, node })));
  const hosts = route.filter(all, (row) => `${row.node} ${row.state} ${row.name} ${row.label} ${row.payload}`);
  const key = (row) => `${row.name} ${row.node}`;
  return hosts.length > 0 && ui.card("Releases by host", null, pagedTable(route, RELEASE_COLUMNS, hosts, key));
}

function problemList(problems) {
  const more = problems.length - PROBLEM_ROWS;
  const lines = [...problems.slice(0, PROBLEM_ROWS), ...(more > 0 ? [`and ${ui.number(more)} more`] : [])];
  return (
    lines.length > 0 && ui.card("The list may be incomplete", null, ui.body(lines.map((line) => ui.paragraph(line))))
  );
}

export function rolloutsView({ cluster, agent, route }) {
  const title = html("h1", {}, "Rollouts");
  if (!cluster.hasOrchestration) return [title, ui.needsOrchestration("Rollouts")];
  const poll = agent.poll("rollouts");
  const advice = [
    "Give nodes a handler for ",
    ui.code("rollout:deploy"),
    ", and run ",
    ui.code("serfmp rollout deploy v2"),
  ];
  const q = route.get("q").trim();
  const show = ({ rollouts, total }) => {
    if (!rollouts.length && !q) return ui.empty("No rollouts yet", advice, ".");
    if (!rollouts.length) return [nothingMatches(route), ui.body(ui.faint("Only live members were searched."))];
    const cut = `Showing the newest ${ui.number(rollouts.length)} of ${ui.number(total)}. Filter to find older ones.`;
    return [rolloutTable(rollouts), total > rollouts.length && ui.body(ui.faint(cut))];
  };
  // Only the agent knows the older rollouts, and the nodes of each.
  const list = ui.card(null, null, ui.answer(q ? agent.poll(`rollouts?${new URLSearchParams({ q })}`) : poll, show));
  const { kept: desired, releases, problems = [] } = poll.data ?? {};
  const filter = ui.controls(ui.search(route, "name, release, state, node or ID"));
  return [title, filter, ...desiredCards(route, desired), list, releasesCard(route, releases), problemList(problems)];
}

const NODE_COLUMNS = [
  { title: "Node", sort: "node", key: (row) => natural(row.node), cell: (row) => ui.memberLink(row.node) },
  { title: "State", sort: "state", key: (row) => ui.rankOf(row.state), cell: (row) => ui.state(row.state) },
  { title: "Started", cell: (row) => row.started > 0 && ui.time(row.started) },
  { title: "Duration", class: "number labeled", cell: (row) => row.seconds > 0 && ui.duration(row.seconds) },
  { title: "Exit code", class: "number labeled", cell: (row) => row.code },
  { title: "Last output", class: "wide", cell: (row) => row.detail && html("pre", {}, row.detail) },
];

function summary({ rollout, absent, problems, advice }) {
  const missing = Object.entries(absent).map(([node, status]) => `${node} (${status})`);
  const facts = ui.facts([
    ["ID", ui.code(rollout.id)],
    ["Payload", rollout.payload && [ui.code(rollout.payload), rollout.rollback && ui.faint(" rollback")]],
    ["Started", [ui.time(rollout.created), " from ", ui.memberLink(rollout.origin)]],
    ["By", rollout.user && author(rollout)],
    ["Service", rollout.service],
    ["Nodes", progress(rollout)],
    ["Down or left", missing.join(", ")],
    ["Problems", problems.join("; ")],
  ]);
  return [
    ui.card(null, null, ui.body(facts)),
    advice.length > 0 && ui.card("What to do", null, ui.body(ui.advice(advice))),
  ];
}

export function rolloutView({ cluster, agent, route }) {
  if (!cluster.hasOrchestration) return rolloutsView({ cluster });
  const id = route.get("id");
  const missing = (error) => ui.empty("Rollout not found", error, " ", ui.link(href("rollouts"), "See all"));
  const show = ({ error, nodes }) =>
    nodes.length ? pagedTable(route, NODE_COLUMNS, nodes, (row) => row.node) : missing(error);
  const poll = /^\w+$/.test(id) && agent.poll(`rollouts/${id}`);
  const rollout = poll.data?.rollout;
  return [
    html("h1", {}, `Rollout ${rollout?.name ?? id} `, rollout && ui.state(rollout.status_text)),
    rollout && summary(poll.data),
    ui.card("Progress by node", null, poll ? ui.answer(poll, show) : missing("")),
  ];
}
