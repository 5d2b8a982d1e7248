// The table of members, and the view of one member.

import { groupBy, keyOf, natural, ordinaryTags } from "./cluster.js";
import { html } from "./dom.js";
import { memberHandlers } from "./handlers.js";
import { href } from "./route.js";
import { causeColumns, INSTANCE, idColumns, labelColumns, localChecks, missingCard } from "./services.js";
import { pagedTable, table } from "./table.js";
import { recentTable } from "./timeline.js";
import * as ui from "./widgets.js";

function tagChips(member) {
  return ui.tags(ordinaryTags(member).map(([key, value]) => `${key}=${value}`));
}

function serviceChips(member) {
  const groups = groupBy(member.instances.values(), ({ service, state }) => `${service} ${state}`);
  const chip = ([text, those]) => ui.state(those[0].state, those.length > 1 ? `${those.length} × ${text}` : text);
  return ui.chips([...groups].map(chip));
}

function searchText(member) {
  member.derived.text ??= describe(member);
  return member.derived.text;
}

function describe(member) {
  let text = `${member.name} ${member.addr} ${member.status}`;
  for (const [key, value] of ordinaryTags(member)) text += ` ${key}=${value}`;
  for (const instance of member.instances.values()) text += ` ${instance.service} ${instance.state}`;
  return text.toLowerCase();
}

/** Return a function that gives the seconds of a round trip to a member, if they are known. */
function roundTrips(agent) {
  const known = agent.poll("round-trips", 5000).data?.round_trips ?? {};
  return ({ name, status }) => (status === "alive" && Object.hasOwn(known, name) ? known[name] : undefined);
}

export const MEMBER = {
  name: { title: "Name", sort: "name", key: (member) => member.order, cell: (member) => ui.memberLink(member.name) },
  state: { title: "State", sort: "state", key: (one) => ui.rankOf(one.status), cell: (one) => ui.state(one.status) },
  address: {
    title: "Address",
    class: "mono",
    sort: "address",
    key: (member) => (member.derived.addressOrder ??= natural(member.addr)),
    cell: (member) => member.addr,
  },
  tags: { title: "Tags", cell: tagChips },
};

export function membersView({ cluster, agent, route }) {
  const roundTrip = roundTrips(agent);
  const distance = (member) => {
    if (member.name === cluster.node) return ui.faint("this agent");
    return roundTrip(member) !== undefined && ui.milliseconds(roundTrip(member));
  };
  const columns = [
    ...Object.values(MEMBER),
    { title: "Services", cell: serviceChips },
    { title: "Round trip", class: "number", sort: "rtt", key: roundTrip, cell: distance },
  ];
  const [all, state] = [cluster.sortedMembers(), route.get("state")];
  const rows = route.filter(state ? all.filter((member) => member.status === state) : all, searchText);
  const size =
    rows.length < all.length ? `${ui.number(rows.length)} of ${ui.number(all.length)}` : ui.number(all.length);
  return [
    html("h1", {}, "Members ", ui.faint(size)),
    ui.controls(
      ui.search(route, "name, address, service or role=web"),
      ui.choice("State", "state", ["", "alive", "failed", "leaving", "left"], state),
    ),
    ui.card(
      null,
      null,
      pagedTable(route, columns, rows, (member) => member.name, "name"),
    ),
  ];
}

/** Return the poll for what `serfmp why` says about a member. */
export const pollWhy = (agent, node, periodMs) => agent.poll(`why?${new URLSearchParams({ node })}`, periodMs);

function explanation({ cause, entries }) {
  const columns = [
    { title: "Time", class: "narrow", cell: (entry) => ui.time(entry.at) },
    { title: "Observation", class: "wide", cell: (entry) => entry.text },
  ];
  return [
    cause && ui.body(ui.paragraph(html("strong", {}, "Cause: "), cause)),
    entries.length > 0 && table(columns, entries, (entry) => entry.at),
    !cause && !entries.length && ui.body(ui.faint("This agent has seen nothing unusual about it.")),
  ];
}

export function memberView({ cluster, agent, route }) {
  const name = route.get("name");
  const member = cluster.members.get(name);
  if (!member) {
    const advice = ["Members that have left or failed are eventually removed. ", ui.link(href("members"), "See all")];
    return [html("h1", {}, name || "Member"), ui.card(null, null, ui.empty("Member not found", advice))];
  }
  const isLocal = name === cluster.node;
  const roundTrip = roundTrips(agent)(member);
  const instances = [...member.instances.values()];
  const recent = cluster.timeline.filter((entry) => entry.node === name);
  const facts = ui.facts([
    ["Address", html("span", { class: "mono" }, member.addr)],
    ["Round trip", isLocal ? "none (local agent)" : roundTrip >= 0 && ui.milliseconds(roundTrip)],
    ["Tags", tagChips(member) || ui.faint("none")],
    ["Version", member.version ? `serfmp ${member.version}` : ui.faint("Serf")],
    ["Protocol", member.protocol && `version ${member.protocol.version}`],
  ]);
  const columns = [
    INSTANCE.service,
    ...idColumns(instances),
    INSTANCE.state,
    INSTANCE.address,
    ...labelColumns(instances),
    ...causeColumns(agent, instances, { node: name }),
  ];
  return [
    html("h1", {}, name, " ", ui.state(member.status)),
    ui.card(null, null, ui.body(facts)),
    missingCard(agent, (rows) =>
      rows.filter(({ nodes }) => nodes.includes(name)).map((row) => ({ ...row, nodes: [name] })),
    ),
    ui.card(`What ${cluster.node} has observed`, null, ui.answer(pollWhy(agent, name), explanation)),
    instances.length > 0 && ui.card("Services", null, table(columns, instances, keyOf)),
    isLocal && instances.length > 0 && localChecks(cluster, agent),
    member.status === "alive" && memberHandlers(agent, name),
    recent.length > 0 && ui.card("Recent changes", null, recentTable(recent)),
  ];
}
