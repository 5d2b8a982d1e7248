// The handlers that are not ok, as their members report them.

import { table } from "./table.js";
import * as ui from "./widgets.js";

/** Return a table of handlers. `at` is the time of their reports. */
export function handlerTable(rows, at, { withMember }) {
  const columns = [
    ...(withMember ? [{ title: "Member", cell: (row) => ui.memberLink(row.node) }] : []),
    { title: "Handler", cell: (row) => row.name },
    { title: "State", cell: (row) => ui.state(row.state) },
    { title: "Since", cell: (row) => row.seconds !== null && ui.time(at - row.seconds) },
    { title: "Queue", cell: (row) => row.queued > 0 && `${ui.number(row.queued)} queued` },
    { title: "Reason", class: "wide", cell: (row) => [row.reason, ui.advice(row.advice)] },
  ];
  return table(columns, rows, (row) => `${row.node} ${row.name}`);
}

/** Return the card of one member's handlers. */
export function memberHandlers(agent, name) {
  const show = ({ at, error, nodes: [report] }) => {
    if (!report || report.error) return ui.body(ui.paragraph(ui.state("unknown"), " ", report?.error ?? error));
    const rows = report.handlers.length > 0 && handlerTable(report.handlers, at, { withMember: false });
    return [rows, ui.body(ui.paragraph(report.summary), ui.advice(report.advice))];
  };
  const poll = agent.poll(`handlers?${new URLSearchParams({ node: name })}`, 3000);
  return ui.card("Handlers", null, ui.answer(poll, show));
}
