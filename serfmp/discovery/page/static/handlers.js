// The handlers that are not ok, as their members report them.

import { table } from "./table.js";
import * as ui from "./widgets.js";

/** Return the number of a report's handlers that are not ok. It may list fewer. */
export function countTroubled({ counts }) {
  return Object.entries(counts).reduce((sum, [state, number]) => sum + (state === "ok" ? 0 : number), 0);
}

/** Return the listed handlers of all reports, the worst first. */
export function listHandlers(reports) {
  const rows = reports.flatMap(({ node, handlers }) => handlers.map((handler) => ({ node, ...handler })));
  return rows.sort((a, b) => ui.rankOf(a.state) - ui.rankOf(b.state));
}

/** Return a table of handlers. `at` is the time of their reports. */
export function handlerTable(rows, at, { withMember }) {
  const columns = [
    ...(withMember ? [{ title: "Member", cell: (row) => ui.memberLink(row.node) }] : []),
    { title: "Handler", cell: (row) => row.name },
    { title: "State", cell: (row) => ui.state(row.state) },
    { title: "Since", cell: (row) => row.seconds !== null && ui.time(at - row.seconds) },
    { title: "Queue", cell: (row) => row.queued > 0 && `${ui.number(row.queued)} queued` },
    { title: "Reason", class: "wide", cell: (row) => row.reason },
  ];
  return table(columns, rows, (row) => `${row.node} ${row.name}`);
}

/** Return the card of one member's handlers. */
export function memberHandlers(agent, name) {
  const show = ({ at, error, nodes: [report] }) => {
    if (!report || report.error) return ui.body(ui.paragraph(ui.state("unknown"), " ", report?.error ?? error));
    const [rows, troubled, ok] = [listHandlers([report]), countTroubled(report), report.counts.ok ?? 0];
    const summary = troubled + ok ? `${ui.number(ok)} of ${ui.count(troubled + ok, "handler")} ok.` : "No handlers.";
    const remedy = troubled > 0 && [" On that host, ", ui.code("serfmp doctor"), " prints the remedy."];
    return [rows.length > 0 && handlerTable(rows, at, { withMember: false }), ui.body(ui.paragraph(summary, remedy))];
  };
  const poll = agent.poll(`handlers?${new URLSearchParams({ node: name })}`, 3000);
  return ui.card("Handlers", null, ui.answer(poll, show));
}
