// Tables. A long one has pages, so that the document stays small in a cluster of any size.
//
// A column has a `title` and `cell(row)`, and may have a `class`. With `sort` (its name in the address) and `key(row)`,
// its head sorts. Rows without a key come last in both directions.

import { compare } from "./cluster.js";
import { html } from "./dom.js";
import { empty, faint, link, number } from "./widgets.js";

const PAGE_ROWS = 50;

/** Return a table with all rows. `idOf` tells rows apart, so that one keeps the focus when others come and go. */
export function table(columns, rows, idOf, head = (column) => headCell(column, column.title)) {
  const cell = (column, row) => html("td", { class: column.class, "data-title": column.title }, column.cell(row));
  const line = (row) =>
    html(
      "tr",
      { "data-key": idOf(row) },
      columns.map((column) => cell(column, row)),
    );
  return html("table", {}, html("thead", {}, html("tr", {}, columns.map(head))), html("tbody", {}, rows.map(line)));
}

function headCell(column, content, direction) {
  return html("th", { scope: "col", class: column.class?.replace("mono", ""), "aria-sort": direction }, content);
}

/** Return the text that these columns show for a row. */
export function textOf(columns, row) {
  return columns.map((column) => html("td", {}, column.cell(row)).textContent).join(" ");
}

/** Return the rows whose cells have the words of the filter. It builds every cell. */
export function filterShown(route, columns, rows) {
  return route.filter(rows, (row) => textOf(columns, row));
}

export function nothingMatches(route) {
  return empty("Nothing matches", link(route.with({ q: "", state: "", kind: "" }), "Clear the filter"));
}

/** Return the page of a table that the options `sort` and `page` choose. */
export function pagedTable(route, columns, rows, idOf, defaultSort = "") {
  if (!rows.length) return nothingMatches(route);
  const sort = route.get("sort") || defaultSort;
  const isDescending = sort.startsWith("-");
  const sorting = columns.find((column) => column.sort === sort.replace(/^-/, ""));
  const head = (column) => {
    const isAscending = column === sorting && !isDescending;
    const title = column.sort && link(route.with({ sort: (isAscending ? "-" : "") + column.sort }), column.title);
    return headCell(column, title ?? column.title, column === sorting && (isAscending ? "ascending" : "descending"));
  };
  const pages = Math.ceil(rows.length / PAGE_ROWS);
  const page = Math.min(Math.max(Number.parseInt(route.get("page"), 10) || 1, 1), pages);
  const first = (page - 1) * PAGE_ROWS;
  const shown = (sorting ? sorted(rows, sorting.key, isDescending) : rows).slice(first, first + PAGE_ROWS);
  const turn = (title, to) =>
    to >= 1 && to <= pages ? html("a", { href: route.with({ page: to }), "data-key": title }, title) : faint(title);
  const range = faint(`${number(first + 1)} to ${number(first + shown.length)} of ${number(rows.length)}`);
  const pager = pages > 1 && html("div", { class: "pager" }, range, turn("Previous", page - 1), turn("Next", page + 1));
  return [table(columns, shown, idOf, head), pager];
}

function sorted(rows, keyOf, isDescending) {
  const [known, unknown] = [[], []];
  for (const row of rows) {
    const key = keyOf(row);
    if (key === undefined) unknown.push(row);
    else known.push({ row, key });
  }
  known.sort(isDescending ? (a, b) => compare(b.key, a.key) : (a, b) => compare(a.key, b.key));
  return known.map(({ row }) => row).concat(unknown);
}
