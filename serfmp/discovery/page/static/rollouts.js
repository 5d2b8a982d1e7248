// The list of rollouts, and the progress of one by node.

import { natural } from "./cluster.js";
import { html } from "./dom.js";
import { href } from "./route.js";
import { pagedTable, table } from "./table.js";
import * as ui from "./widgets.js";

/** Maximum number of problems that are listed. Each silent node is one. */
const PROBLEM_ROWS = 5;

/** Return pairs of a state and its number of nodes. Nodes whose record was not found are unreported. */
function countStates({ states, size }) {
  const silent = size - Object.values(states).reduce((sum, nodes) => sum + nodes, 0);
  return Object.entries({ ...states, unreported: silent }).filter(([, nodes]) => nodes > 0);
}

/** Return who has started a rollout. Older commands leave only the node of their agent. */
function author({ user, host, origin }) {
  return user || host ? `${user}@${host}` : origin;
}

function progress(rollout) {
  return html("div", { class: "progress" }, ui.bar(countStates(rollout)), ui.tally(countStates(rollout)));
}

export function rolloutTable(rollouts) {
  const name = ({ id, name: text, payload, rollback }) => [
    ui.link(href("rollout", { id }), text),
    " ",
    payload && ui.code(payload),
    rollback && ui.faint(" rollback"),
  ];
  const columns = [
    { title: "Rollout", cell: name },
    { title: "State", cell: (rollout) => ui.state(rollout.status) },
    { title: "Started", cell: (rollout) => [ui.time(rollout.created), ui.faint(" by ", author(rollout))] },
    { title: "Nodes", class: "wide third", cell: progress },
  ];
  return table(columns, rollouts, (rollout) => rollout.id);
}

/** Return the hosts that lack a kept release, each with that release. */
export function lackingHosts(kept = []) {
  return kept.flatMap((release) => release.lacking.map((host) => ({ ...host, release })));
}

const releaseName = ({ name, payload }) => [name, " ", payload && ui.code(payload)];

export function lackingTable(hosts) {
  const columns = [
    { title: "Node", cell: (row) => ui.memberLink(row.node) },
    { title: "Lacks", cell: (row) => releaseName(row.release) },
    { title: "State", cell: (row) => ui.state(row.state) },
    { title: "Reason", class: "wide", cell: (row) => row.detail },
  ];
  return table(columns, hosts, (row) => `${row.release.name} ${row.node}`);
}

function keptCards(kept = []) {
  const share = ({ hosts, lacking }) => `${ui.number(hosts - lacking.length)} of ${ui.count(hosts, "host")}`;
  const previous = (one) => one.previous && [ui.code(one.previous), one.undoes_previous && ui.faint(" rolled back")];
  const columns = [
    { title: "Release", cell: releaseName },
    { title: "Rollout", cell: ({ id }) => ui.link(href("rollout", { id }), id) },
    { title: "Previous", cell: previous },
    { title: "Installed on", class: "wide", cell: share },
  ];
  const hosts = lackingHosts(kept);
  const releases = table(columns, kept, (release) => release.name);
  return [
    kept.length > 0 && ui.card("Desired releases", null, releases),
    hosts.length > 0 && ui.card("Hosts missing a desired release", null, lackingTable(hosts)),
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
  const hosts = releases.flatMap((release) => release.nodes.map((node) => ({ ...release, node })));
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
  const show = ({ rollouts }) => (rollouts.length ? rolloutTable(rollouts) : ui.empty("No rollouts yet", advice, "."));
  const list = ui.card(null, null, ui.answer(poll, show));
  const { kept, releases, problems = [] } = poll.data ?? {};
  return [title, ...keptCards(kept), list, releasesCard(route, releases), problemList(problems)];
}

const NODE_COLUMNS = [
  { title: "Node", sort: "node", key: (row) => natural(row.node), cell: (row) => ui.memberLink(row.node) },
  { title: "State", sort: "state", key: (row) => ui.rankOf(row.state), cell: (row) => ui.state(row.state) },
  { title: "Started", cell: (row) => row.started > 0 && ui.time(row.started) },
  { title: "Duration", class: "number labeled", cell: (row) => row.seconds > 0 && ui.duration(row.seconds) },
  { title: "Exit code", class: "number labeled", cell: (row) => row.code },
  { title: "Last output", class: "wide", cell: (row) => row.detail && html("pre", {}, row.detail) },
];

function summary(rollout, { absent = {}, problems = [], remedies = [], repair = "" }) {
  const isWaiting = ["stopped", "paused"].includes(rollout.status);
  const missing = Object.entries(absent).map(([node, status]) => `${node} (${status})`);
  const command = (flag) => ui.code(`serfmp rollout -${flag} ${rollout.id}`);
  const facts = ui.facts([
    ["ID", ui.code(rollout.id)],
    ["Payload", rollout.payload && [ui.code(rollout.payload), rollout.rollback && ui.faint(" rollback")]],
    ["Started", [ui.time(rollout.created), " from ", ui.memberLink(rollout.origin)]],
    ["By", rollout.user && author(rollout)],
    ["Service", rollout.service],
    ["Nodes", progress(rollout)],
    ["Not included", missing.join(", ")],
    ["Problems", problems.join("; ")],
    ...(repair ? [["Needs repair", `${repair}.`]] : []),
    ...remedies.map((one) => [one.purpose, ui.code(one.command)]),
    ["To resume", isWaiting && command("resume")],
    ["To abort", isWaiting && command("abort")],
  ]);
  return ui.card(null, null, ui.body(facts));
}

export function rolloutView({ cluster, agent, route }) {
  if (!cluster.hasOrchestration) return rolloutsView({ cluster });
  const id = route.get("id");
  const rollout = agent.poll("rollouts").data?.rollouts.find((one) => one.id === id);
  const missing = (error) => ui.empty("Rollout not found", error, " ", ui.link(href("rollouts"), "See all"));
  const show = ({ error, nodes }) =>
    nodes.length ? pagedTable(route, NODE_COLUMNS, nodes, (row) => row.node) : missing(error);
  const poll = /^\w+$/.test(id) && agent.poll(`rollouts/${id}`);
  return [
    html("h1", {}, `Rollout ${rollout?.name ?? id} `, rollout && ui.state(rollout.status)),
    rollout && summary(rollout, poll.data ?? {}),
    ui.card("Progress by node", null, poll ? ui.answer(poll, show) : missing("")),
  ];
}
