// The list of services, the instances of one, and the results of the local checks.

import { groupBy, natural } from "./cluster.js";
import { html } from "./dom.js";
import { href } from "./route.js";
import { pagedTable, table } from "./table.js";
import * as ui from "./widgets.js";

const hostAndPort = ({ address, port }) => `${address.includes(":") ? `[${address}]` : address}:${port}`;

export const INSTANCE = {
  service: { title: "Service", cell: (instance) => ui.serviceLink(instance.service) },
  node: { title: "Node", cell: (instance) => ui.memberLink(instance.node) },
  state: { title: "State", sort: "state", key: (one) => ui.rankOf(one.state), cell: (one) => ui.state(one.state) },
  address: { title: "Address", class: "mono", cell: hostAndPort },
};

function countStates(instances) {
  return [...groupBy(instances, (instance) => instance.state)].map(([state, those]) => [state, those.length]);
}

/** Return a card with the last results of this agent's checks, of all services or of one. */
export function localChecks(cluster, agent, service) {
  const result = (check) => [
    check.at ? ui.state(check.is_passing ? "passing" : "failing") : ui.state("waiting"),
    check.held_for > 0 && ui.faint(` held down for ${Math.ceil(check.held_for)} s`),
  ];
  const output = ({ error, output: text }) => html("pre", {}, [error, text.trimEnd()].filter(Boolean).join("\n"));
  const columns = [
    INSTANCE.service,
    { title: "Result", cell: result },
    { title: "Check", cell: (check) => ui.code(check.check) },
    { title: "Last run", class: "narrow", cell: ({ at, seconds }) => at > 0 && [ui.time(at), " ", took(seconds)] },
    {
      title: "Output",
      class: "wide",
      cell: (check) => (check.error || check.output ? output(check) : ui.faint("none")),
    },
  ];
  const show = ({ error, checks }) => {
    const rows = checks.filter((check) => check.check && (!service || check.service === service));
    if (error) return ui.body(ui.paragraph(error));
    if (rows.length) return table(columns, rows, (check) => check.service);
    return ui.empty("No check runs here", "Give a service the key ", ui.code("check"), " in the configuration.");
  };
  return ui.card(`Checks on ${cluster.node}`, null, ui.answer(agent.poll("checks"), show));
}

function took(seconds) {
  return html("span", { class: "faint whole" }, `in ${ui.duration(seconds)}`);
}

export function servicesView({ cluster, agent, route }) {
  const services = [...groupBy(cluster.instances(), (instance) => instance.service)];
  const title = html("h1", {}, "Services ", ui.faint(ui.number(services.length)));
  if (!services.length) {
    const advice = [
      "Start an agent with ",
      ui.code("-service=web:8080"),
      ", or give Serf the tag ",
      ui.code("svc.web=8080"),
    ];
    return [title, ui.card(null, null, ui.empty("No member offers a service", advice, "."))];
  }
  const all = services.map(([name, instances]) => ({ name, states: countStates(instances) }));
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
    ui.card(
      null,
      null,
      pagedTable(route, columns, rows, (row) => row.name, "name"),
    ),
    cluster.members.get(cluster.node)?.instances.size > 0 && localChecks(cluster, agent),
  ];
}

export function serviceView({ cluster, agent, route }) {
  const name = route.get("name");
  const instances = cluster.instances().filter((instance) => instance.service === name);
  const title = html("h1", {}, name || "Service");
  if (!instances.length) {
    return [
      title,
      ui.card(null, null, ui.empty("No member offers this service", ui.link(href("services"), "See all"))),
    ];
  }
  const node = { ...INSTANCE.node, sort: "node", key: (instance) => cluster.members.get(instance.node).order };
  const rows = route.filter(instances, (instance) => `${instance.node} ${instance.state} ${hostAndPort(instance)}`);
  const listed = pagedTable(route, [node, INSTANCE.state, INSTANCE.address], rows, (row) => row.node, "state");
  return [
    title,
    ui.controls(ui.search(route, "node, state or address")),
    ui.card("Instances", ui.tally(countStates(instances)), listed),
    cluster.members.get(cluster.node)?.instances.has(name) && localChecks(cluster, agent, name),
  ];
}
