// The parts of which views are made, and the forms of numbers and times.

import { html, svg } from "./dom.js";
import { href } from "./route.js";

/** States by their tone, the worst first. */
const TONES = {
  bad: [
    "failed",
    "stuck",
    "failing",
    "unreachable",
    "unhealthy",
    "interrupted",
    "timed out",
    "stopped",
    "lost",
    "unable",
  ],
  warn: ["unknown", "dropping", "draining", "warning", "leaving", "ended", "paused", "gap"],
  busy: ["running", "checking", "starting", "connecting", "event"],
  good: ["alive", "passing", "ok", "joined", "live"],
  idle: ["waiting", "skipped", "later", "left", "removed", "locked"],
};
const TONE_OF = new Map(Object.entries(TONES).flatMap(([tone, states]) => states.map((name) => [name, tone])));
const RANK_OF = new Map([...TONE_OF.keys()].map((name, index) => [name, index]));

const SIGNS = {
  bad: "M4 4l8 8M12 4l-8 8",
  warn: "M8 3v6M8 12.5v.5",
  busy: "M5 3.5v9l7-4.5z",
  good: "M3.5 8.5l3 3 6-7",
  idle: "M4 8h8",
};

const LISTED_NAMES = 5;

const NUMBER = new Intl.NumberFormat("en");
const ROUNDED = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const CLOCK = { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" };
const TODAY = new Intl.DateTimeFormat("en", CLOCK);
const OTHER_DAY = new Intl.DateTimeFormat("en", { month: "short", day: "numeric", ...CLOCK });
const OTHER_YEAR = new Intl.DateTimeFormat("en", { year: "numeric", month: "short", day: "numeric", ...CLOCK });

const toneOf = (name) => TONE_OF.get(name) ?? "idle";
export const rankOf = (name) => RANK_OF.get(name) ?? RANK_OF.size;
export const number = (value) => NUMBER.format(value);
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const milliseconds = (seconds) => `${ROUNDED.format(seconds * 1000)} ms`;
export const duration = (seconds) => (seconds < 1 ? milliseconds(seconds) : `${ROUNDED.format(seconds)} s`);
export const faint = (...children) => html("span", { class: "faint" }, children);
export const code = (text) => html("code", {}, text);
export const body = (...children) => html("div", { class: "body" }, children);
export const paragraph = (...children) => html("p", {}, children);
export const link = (address, ...children) => html("a", { href: address }, children);
export const memberLink = (name) => link(href("member", { name }), name);
export const serviceLink = (name) => link(href("service", { name }), name);

/** Return names as "a, b, and 3 more". */
export function listed(names) {
  const [shown, more] = [names.slice(0, LISTED_NAMES), names.length - LISTED_NAMES];
  return new Intl.ListFormat("en").format(more > 0 ? [...shown, `${number(more)} more`] : shown);
}

/** Return the local time for seconds since the epoch, with the day and year unless they are today's. */
export function time(seconds) {
  const date = new Date(seconds * 1000);
  if (Number.isNaN(date.getTime())) return faint("invalid time");
  const now = new Date();
  const withDay = date.getFullYear() === now.getFullYear() ? OTHER_DAY : OTHER_YEAR;
  const format = date.toDateString() === now.toDateString() ? TODAY : withDay;
  return html("time", { datetime: date.toISOString(), title: date.toISOString() }, format.format(date));
}

export function sign(tone) {
  return svg("svg", { class: "sign", viewBox: "0 0 16 16", "aria-hidden": "true" }, svg("path", { d: SIGNS[tone] }));
}

export function state(name, label = name) {
  return html("span", { class: `state ${toneOf(name)}` }, sign(toneOf(name)), label);
}

export function chips(children) {
  return children.length > 0 && html("div", { class: "chips" }, children);
}

export const tags = (texts) => chips(texts.map((text) => html("span", { class: "tag" }, text)));

/** Return "2 failing", "3 passing" and so on for pairs of a state and a number. */
export function tally(pairs) {
  const sorted = pairs.toSorted(([a], [b]) => rankOf(a) - rankOf(b));
  return chips(sorted.map(([name, size]) => state(name, `${number(size)} ${name}`)));
}

/** Return the shares of such pairs as a bar. It repeats a tally, so screen readers skip it. */
export function bar(pairs) {
  const place = (name) => ["good", "busy", "warn", "bad", "idle"].indexOf(toneOf(name));
  const parts = pairs.toSorted(([a], [b]) => place(a) - place(b));
  const part = ([name, size]) => html("span", { class: toneOf(name), style: { flexGrow: size } });
  return html("div", { class: "bar", "aria-hidden": "true" }, parts.map(part));
}

export function card(title, aside, ...children) {
  const head = title && html("div", { class: "head" }, html("h2", {}, title), aside);
  return html("section", { class: "card", "data-key": title?.textContent ?? title }, head, children);
}

export function empty(title, ...advice) {
  return html("div", { class: "empty" }, html("strong", {}, title), paragraph(advice));
}

/** Return a list of the pairs of a term and its content; those without content are left out. */
export function facts(pairs) {
  const given = pairs.filter(([, content]) => content);
  return html(
    "dl",
    {},
    given.map(([term, content]) => [html("dt", {}, term), html("dd", {}, content)]),
  );
}

/** Return the agent's advice: each purpose, with its command if it has one. */
export function advice(steps) {
  const step = ({ purpose, command }) => html("li", {}, purpose, command ? [": ", code(command)] : ".");
  return steps.length > 0 && html("ul", { class: "advice" }, steps.map(step));
}

/** Return `show(data)` for a poll that has an answer, after its error if it has one. */
export function answer(poll, show) {
  const problem =
    poll.error && body(paragraph(state("unknown", poll.data ? "not current" : "unknown"), " ", poll.error));
  return [problem, poll.data ? show(poll.data) : !problem && body(faint("Loading…"))];
}

export function controls(...fields) {
  return html("div", { class: "controls", role: "search" }, fields);
}

/** Return a field for the option `q`. The name of a field is that of its option in the address. */
export function search(route, placeholder) {
  const attributes = { type: "search", name: "q", value: route.get("q"), placeholder };
  const plain = { autocomplete: "off", autocapitalize: "off", spellcheck: "false", "aria-keyshortcuts": "/" };
  return html("label", {}, "Filter", html("input", { ...attributes, ...plain }));
}

/** Return a choice among values for an option. The empty value is shown as "all". */
export function choice(title, name, values, chosen, label = (value) => value.replaceAll(",", ", ")) {
  const option = (value) => html("option", { value, selected: value === chosen && "" }, label(value) || "all");
  return html("label", {}, title, html("select", { name }, [...new Set([...values, chosen])].map(option)));
}

export function needsOrchestration(what) {
  const advice = ["Start this agent and all participating agents with ", code("-orchestration"), "."];
  return card(null, null, empty(`${what} are disabled`, advice));
}
