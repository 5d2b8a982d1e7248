// The list of services, the instances of one, why instances are down, and the results of the local checks.

import { idOf, keyOf, natural } from "./cluster.js";
import { html } from "./dom.js";
import { href } from "./route.js";
import { filterShown, pagedTable, table, textOf } from "./table.js";
import * as ui from "./widgets.js";

function hostAndPort({ address, port }) {
  if (!port) return address;
  return `${address.includes(":") ? `[${address}]` : address}:${port}`;
}

/** Return the tags of an instance, and its meta as `key=value`. */
function labelsOf({ tags, meta }) {
  return [...tags, ...Object.entries(meta).map(([key, value]) => `${key}=${value}`)];
}

/** Return the column with the IDs, or none if each is the name of its service. */
export function idColumns(rows) {
  return rows.some((row) => idOf(row) !== row.service)
    ? [{ title: "ID", class: "id", cell: (row) => ui.tags([idOf(row)]) }]
    : [];
}

/** Return the column with tags and meta, or none if no instance has any. */
export function labelColumns(instances) {
  const column = { title: "Tags and meta", cell: (instance) => ui.tags(labelsOf(instance)) };
  return instances.some((instance) => labelsOf(instance).length) ? [column] : [];
}

export const INSTANCE = {
  service: { title: "Service", cell: (instance) => ui.serviceLink(instance.service) },
  node: { title: "Node", cell: (instance) => ui.memberLink(instance.node) },
  state: { title: "State", sort: "state", key: (one) => ui.rankOf(one.state), cell: (one) => ui.state(one.state) },
  address: { title: "Address", class: "mono", cell: hostAndPort },
};

/** Time between the queries for causes: while some are unknown or outdated, and otherwise. */
const [SOON_MS, LATER_MS] = [3000, 8000];

function explanation({ drain, checks, recorded, unknown }) {
  // "HTTP status 503" already names its kind of check.
  const label = (check, text) => !text.toLowerCase().startsWith(`${check} `) && [ui.code(check), " "];
  const result = ({ check, text, output }) =>
    html("div", {}, label(check, text), text, output.trim() && html("pre", {}, output.trimEnd()));
  const line = (text) => text && html("div", {}, text);
  return [line(drain), checks.map(result), recorded.map(line), unknown && line(ui.faint(`Unknown: ${unknown}`))];
}

function causesPause(instances, answer) {
  const explained = new Map(answer.instances.map((one) => [keyOf(one), !one.unknown && one.state]));
  const isOpen = (one) => !["passing", "unreachable"].includes(one.state) && explained.get(keyOf(one)) !== one.state;
  return instances.some(isOpen) ? SOON_MS : LATER_MS;
}

/** Return the column that says why instances are down, or none if all pass. `filter` has the options of `/causes`. */
export function causeColumns(agent, instances, filter = {}) {
  if (instances.every(({ state }) => state === "passing")) return [];
  const { data, error } = agent.poll(`causes?${new URLSearchParams(filter)}`, (answer) =>
    causesPause(instances, answer),
  );
  const causes = new Map(error ? [] : data?.instances.map((one) => [keyOf(one), one]));
  const problem = error || data?.error;
  const cell = (instance) => {
    if (instance.state === "passing") return null;
    if (instance.state === "unreachable") return ["Its node ", ui.memberLink(instance.node), " has failed."];
    const found = causes.get(keyOf(instance));
    return found ? explanation(found) : ui.faint(problem ? `Unknown: ${problem}` : "Asking its node…");
  };
  return [{ title: "Cause", class: "wide", cell }];
}

/** Return the columns for instances of several services and nodes. */
export function instanceColumns(agent, instances, more = []) {
  const { service, ...others } = INSTANCE;
  return [service, ...idColumns(instances), ...Object.values(others), ...more, ...causeColumns(agent, instances)];
}

const someMembers = (names) => ui.chips([...names.slice(0, 5).map(ui.memberLink), ...(names.length > 5 ? ["…"] : [])]);

const MISSING_COLUMNS = [
  INSTANCE.service,
  { title: "Missing on", class: "labeled", cell: (row) => someMembers(row.nodes) },
  { title: "Problem", class: "wide", cell: (row) => row.text },
  { title: "What to do", class: "wide third", cell: (row) => ui.advice(row.advice) },
];

export const missingTable = (rows) => table(MISSING_COLUMNS, rows, (row) => row.text);

/** Return a card with the services that should be running on some hosts, but are not. `select` chooses among them. */
export function missingCard(agent, select) {
  const rows = select(agent.poll("missing").data?.missing ?? []);
  return rows.length > 0 && ui.card("Missing services", null, missingTable(rows));
}

/** Return a card about the services whose members have all left, if there are any. */
export function departedCard(outages) {
  const rows = outages.filter(({ left }) => left.length);
  const columns = [
    INSTANCE.service,
    { title: "Members that have left", cell: (row) => someMembers(row.left) },
    { title: "What to do", class: "wide", cell: (row) => ui.advice(row.advice) },
  ];
  const listed = table(columns, rows, (row) => row.service);
  return rows.length > 0 && ui.card("Services whose members have all left", null, listed);
}

/** Return a card with the last results of this agent's checks, of all services or of one. */
export function localChecks(cluster, agent, service) {
  const poll = agent.poll("checks");
  const lastResult = ({ at, seconds }) => {
    if (!at) return ui.faint("none yet");
    const age = html(
      "span",
      { class: "faint whole" },
      `${ui.number(Math.max(0, Math.round(poll.data.at - at)))} s ago`,
    );
    return [ui.time(at), " ", age, seconds > 0 && [" ", took(seconds)]];
  };
  const output = (check) => [check.text, check.output.trim() && html("pre", {}, check.output.trimEnd())];
  const columns = [
    { title: "State", cell: (check) => ui.state(check.state) },
    { title: "Check", cell: (check) => ui.code(check.check) },
    { title: "Last result", class: "narrow labeled", cell: lastResult },
    { title: "Output", class: "wide", cell: output },
  ];
  const show = ({ error, checks }) => {
    const rows = checks.filter((check) => check.check && (!service || check.service === service));
    if (error) return ui.body(ui.paragraph(error));
    const all = [INSTANCE.service, ...idColumns(rows), ...columns];
    if (rows.length) return table(all, rows, (check) => `${idOf(check)} ${check.check}`);
    return ui.empty("No local health checks", "Give a service a ", ui.code("check"), " in the configuration.");
  };
  return ui.card(`Checks on ${cluster.node}`, null, ui.answer(poll, show));
}

function took(seconds) {
  return html("span", { class: "faint whole" }, `took ${ui.duration(seconds)}`);
}

export function servicesView({ cluster, agent, route }) {
  const services = [...cluster.tallies];
  const title = html("h1", {}, "Services ", ui.faint(ui.number(services.length)));
  const missing = missingCard(agent, (rows) => filterShown(route, MISSING_COLUMNS, rows));
  if (!services.length) {
    const advice = [
      "Start an agent with ",
      ui.code("-service=web:8080"),
      ", or give Serf the tag ",
      ui.code("svc.web=8080"),
    ];
    const none = ui.card(
      null,
      null,
      cluster.doubt ? ui.empty("No known services") : ui.empty("No member offers a service", advice, "."),
    );
    return [title, missing, departedCard(cluster.outages) || (!missing && none)];
  }
  const all = services.map(([name, states]) => ({ name, states }));
  const worst = ({ states }) => Math.min(...states.map(([state]) => ui.rankOf(state)));
  const columns = [
    { title: "Service", sort: "name", key: (row) => natural(row.name), cell: (row) => ui.serviceLink(row.name) },
    { title: "Instances", sort: "state", key: worst, cell: (row) => ui.tally(row.states) },
    { title: "Health", class: "wide third", cell: (row) => ui.bar(row.states) },
  ];
  const rows = route.filter(all, (row) => `${row.name} ${row.states.map(([state]) => state).join(" ")}`);
  return [
    title,
    ui.controls(ui.search(route, "name or state")),
    missing,
    (rows.length > 0 || !missing) &&
      ui.card(
        null,
        null,
        pagedTable(route, columns, rows, (row) => row.name, "name"),
      ),
    departedCard(cluster.outages),
    cluster.members.get(cluster.node)?.instances.size > 0 && localChecks(cluster, agent),
  ];
}

const searchText = (one) => [one.service, one.node, one.id, one.state, hostAndPort(one), ...labelsOf(one)].join(" ");

/** Return the instances that match the filter, also by what the column of `causes` shows. */
const matching = (route, instances, causes) =>
  route.filter(instances, (one) => `${searchText(one)} ${textOf(causes, one)}`);

export function instancesView({ cluster, agent, route }) {
  const state = route.get("state");
  const chosen = cluster.instances().filter((one) => !state || state.split(",").includes(one.state));
  const rows = matching(route, chosen, causeColumns(agent, chosen));
  return [
    html("h1", {}, "Instances ", ui.faint(ui.number(rows.length))),
    ui.controls(
      ui.search(route, "service, node, ID, address, tag or cause"),
      ui.choice("State", "state", ["", "passing", "warning", "failing", "draining", "unreachable"], state),
    ),
    ui.card(null, null, pagedTable(route, instanceColumns(agent, rows, labelColumns(rows)), rows, keyOf, "state")),
  ];
}

export function serviceView({ cluster, agent, route }) {
  const name = route.get("name").toLowerCase();
  const instances = cluster.instances().filter((instance) => instance.service === name);
  const title = html("h1", {}, name || "Service");
  const missing = missingCard(agent, (rows) => rows.filter(({ service }) => service === name));
  if (!instances.length) {
    const text = cluster.doubt ? "No known instances" : "No member offers this service";
    const none = ui.card(null, null, ui.empty(text, ui.link(href("services"), "See all")));
    return [
      title,
      missing,
      departedCard(cluster.outages.filter(({ service }) => service === name)) || (!missing && none),
    ];
  }
  const node = { ...INSTANCE.node, sort: "node", key: (instance) => cluster.members.get(instance.node).order };
  const causes = causeColumns(agent, instances, { service: name });
  const columns = [
    node,
    ...idColumns(instances),
    INSTANCE.state,
    INSTANCE.address,
    ...labelColumns(instances),
    ...causes,
  ];
  const listed = pagedTable(route, columns, matching(route, instances, causes), keyOf, "state");
  return [
    title,
    ui.controls(ui.search(route, "node, ID, state, address, tag or cause")),
    missing,
    ui.card("Instances", ui.tally(cluster.tallies.get(name) ?? []), listed),
    instances.some((instance) => instance.node === cluster.node) && localChecks(cluster, agent, name),
  ];
}
