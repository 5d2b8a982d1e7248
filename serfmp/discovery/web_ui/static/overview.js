// The first view: the agent's verdict, and then what is wrong.

import { keyOf } from "./cluster.js";
import { html } from "./dom.js";
import { handlerTable } from "./handlers.js";
import { MEMBER, pollWhy } from "./members.js";
import { lackingTable, rolloutTable } from "./rollouts.js";
import { href } from "./route.js";
import { departedCard, instanceColumns, missingTable } from "./services.js";
import { table } from "./table.js";
import { recentTable } from "./timeline.js";
import * as ui from "./widgets.js";

/** Return a card with the first rows of a problem. `all` is the address of the others, or says how to get them. */
function problemCard(title, { total, rows }, all, show) {
  const more = total > rows.length && (typeof all === "string" ? ui.link(all, `See all ${ui.number(total)}`) : all);
  return rows.length > 0 && ui.card(title, more, show(rows));
}

function tile(view, title, figure, rest) {
  const content = [html("span", {}, title), html("b", {}, ui.number(figure)), " ", rest];
  return html("a", { class: "card tile", href: href(view) }, content);
}

function banner({ tone, title, detail }) {
  const words = html("div", {}, html("h1", {}, title), ui.paragraph(detail));
  return html("div", { class: `verdict ${tone}`, role: "status" }, ui.sign(tone), words);
}

function failedTable(cluster, agent, rows) {
  const cause = ({ name }) => {
    const { data, error } = pollWhy(agent, name, 5000);
    return data?.cause ?? ui.faint(error || "Loading…");
  };
  const members = rows.map(({ node }) => cluster.members.get(node)).filter(Boolean);
  const columns = [...Object.values(MEMBER), { title: "Cause", class: "wide third", cell: cause }];
  return table(columns, members, (member) => member.name);
}

function silentTable(rows) {
  const columns = [
    { title: "Member", cell: (row) => ui.memberLink(row.node) },
    { title: "Reason", class: "wide", cell: (row) => row.error },
  ];
  return table(columns, rows, (row) => row.node);
}

/** The agent knows when it will next have news that the stream lacks. */
const askedPause = ({ pause }) => 1000 * pause;

export function overviewView({ cluster, agent }) {
  const { data = cluster.firstOverview, error } = agent.poll("overview", askedPause, { followsChanges: true });
  const detail = data ? "Showing the last known state." : error;
  const unknown =
    (agent.state === "lost" || error) && banner({ tone: "warn", title: "The current state is unknown", detail });
  if (!data) return unknown || ui.paragraph(ui.faint("Loading…"));
  const { counts, problems } = data;
  const instanceCard = (title, problem) =>
    problemCard(title, problem, href("instances", { state: problem.states.join() }), (rows) =>
      table(instanceColumns(agent, rows), rows, keyOf),
    );
  const allHandlers = html("span", {}, "See all with ", ui.code("serfmp handlers -cluster"));
  const advice = ["Add a member with ", ui.code("serfmp join ADDRESS"), "."];
  return [
    unknown || banner(data.verdict),
    problemCard("Failed members", problems.failed, href("members", { state: "failed" }), (rows) =>
      failedTable(cluster, agent, rows),
    ),
    problemCard("Members that do not answer", problems.silent, allHandlers, silentTable),
    instanceCard("Instances out of service", problems.down),
    instanceCard("Instances with a warning", problems.warned),
    departedCard(cluster.outages),
    problemCard("Missing services", problems.missing, href("services"), missingTable),
    problemCard("Handlers", problems.handlers, allHandlers.cloneNode(true), (rows) =>
      handlerTable(rows, problems.handlers.at, { withMember: true }),
    ),
    problemCard("Rollouts", problems.rollouts, href("rollouts"), rolloutTable),
    problemCard("Hosts missing a desired release", problems.lacking, href("rollouts"), lackingTable),
    html(
      "div",
      { class: "tiles", "data-key": "tiles" },
      tile("members", "Members", counts.alive, `of ${ui.number(counts.members)} alive`),
      tile("instances", "Instances", counts.passing, `of ${ui.number(counts.instances)} passing`),
      counts.running !== null && tile("rollouts", "Rollouts", counts.running, "running"),
    ),
    cluster.members.size === 1 && ui.card(null, null, ui.empty("This agent is alone", advice)),
    cluster.timeline.length > 0 &&
      ui.card("Recent changes", ui.link(href("timeline"), "See the timeline"), recentTable(cluster.timeline)),
  ];
}
