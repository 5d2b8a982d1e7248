// Joins the agent, the copy of the cluster and the address to a view. A view is a function from these to elements.

import { Agent } from "./agent.js";
import { Cluster } from "./cluster.js";
import { html, patch, visible } from "./dom.js";
import { mapView } from "./map.js";
import { membersView, memberView } from "./members.js";
import { overviewView } from "./overview.js";
import { rolloutsView, rolloutView } from "./rollouts.js";
import { href, Route } from "./route.js";
import { instancesView, servicesView, serviceView } from "./services.js";
import { timelineView } from "./timeline.js";
import { valuesView, valueView } from "./values.js";
import * as ui from "./widgets.js";

/** The entries of the navigation, each with its views by their names in the address. */
const SECTIONS = [
  { title: "Overview", views: { "": overviewView } },
  { title: "Members", views: { members: membersView, member: memberView } },
  { title: "Services", views: { services: servicesView, service: serviceView, instances: instancesView } },
  { title: "Map", views: { map: mapView } },
  { title: "Timeline", views: { timeline: timelineView } },
  { title: "Rollouts", views: { rollouts: rolloutsView, rollout: rolloutView } },
  { title: "Values", views: { values: valuesView, value: valueView } },
];

/** Least time between two updates, so that a burst of changes costs one. */
const UPDATE_MS = 100;

/** Time for which the web UI tells of a gap after it has ended. */
const GAP_NOTICE_MS = 10000;

/** Longer tokens would not fit into the head of a request. */
const TOKEN_LENGTH = 4096;

const main = document.querySelector("main");
const cluster = new Cluster();
const agent = new Agent((kind, data) => cluster.apply(kind, data), scheduleUpdate);
let route = new Route(location.hash);
let updatedAt = -Infinity;
let [updateTimer, noticeTimer] = [];

/** The scroll position at which each entry of the history was left, by the key in its state. */
const positions = new Map();
let entryKey = markEntry();
/** The position to return to. It stays set until the view has loaded enough to reach it. */
let wantedScroll;

/** Return the key of the current entry of the history. A new entry gets one. */
function markEntry() {
  if (!history.state) history.replaceState(Math.random(), "");
  return history.state;
}

function scheduleUpdate() {
  updateTimer ??= setTimeout(update, updatedAt + UPDATE_MS - performance.now());
}

function login() {
  const field = {
    type: "password",
    required: "",
    maxlength: TOKEN_LENGTH,
    autocomplete: "current-password",
    id: "token",
  };
  return html(
    "form",
    { class: "card login" },
    html("h1", {}, "This agent requires a token"),
    ui.paragraph(
      "Enter its ",
      ui.code("read_token"),
      " or ",
      ui.code("rpc_auth"),
      ". It is stored until you close this tab.",
    ),
    html("div", { class: "controls" }, html("label", {}, "Token", html("input", field)), html("button", {}, "Open")),
    html("p", { role: "alert" }, agent.reason),
  );
}

function notice() {
  const { from, to } = agent.gap;
  const shown = cluster.node === undefined ? "" : "This data may be out of date. ";
  if (agent.state === "lost") {
    const lost = html("strong", {}, "No connection to the agent since ", ui.time(from), ". ");
    return html("p", { class: "bad" }, lost, shown, "Retrying automatically. ", agent.reason);
  }
  if (cluster.doubt && agent.state !== "locked") {
    const { lastKnown } = cluster;
    const served = lastKnown.length > 0 && `Serving the last known instances of ${ui.listed(lastKnown)}.`;
    return html("p", { class: "warn" }, html("strong", {}, "Data may be stale: "), `${cluster.doubt}. `, served);
  }
  const remaining = to * 1000 + GAP_NOTICE_MS - Date.now();
  if (agent.state !== "live" || remaining <= 0) return null;
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(scheduleUpdate, remaining);
  const words = ["Reconnected and up to date. Disconnected from ", ui.time(from), " to ", ui.time(to), "."];
  return html("p", { class: "good" }, words);
}

function content(section) {
  if (agent.state === "locked") return login();
  if (!section) return [html("h1", {}, "Page not found"), ui.link(href(""), "Go to the overview")];
  if (cluster.node === undefined) return ui.paragraph(ui.faint("Waiting for the agent…"));
  const width = main.clientWidth - 2 * Number.parseFloat(getComputedStyle(main).paddingLeft);
  return section.views[route.view]({ cluster, agent, route, width: Math.round(width) });
}

function update() {
  clearTimeout(updateTimer);
  updateTimer = undefined;
  const section = SECTIONS.find(({ views }) => Object.hasOwn(views, route.view));
  const entry = (one) =>
    html("a", { href: href(Object.keys(one.views)[0]), "aria-current": one === section && "page" }, one.title);
  const hadLogin = Boolean(document.getElementById("token"));
  patch(main, html("div", { "data-key": route.view }, content(section)));
  patch(document.querySelector("nav"), SECTIONS.map(entry));
  patch(document.getElementById("link"), cluster.node && ui.faint(cluster.node), ui.state(agent.state));
  patch(document.getElementById("notice"), notice());
  if (!hadLogin) document.getElementById("token")?.focus();
  document.title = visible([route.get("name"), section?.title, cluster.node, "serfmp"].filter(Boolean).join(" · "));
  agent.endUnusedPolls();
  if (wantedScroll !== undefined) window.scrollTo(0, wantedScroll);
  if (window.scrollY >= wantedScroll - 1) wantedScroll = undefined;
  updatedAt = performance.now();
}

window.addEventListener("hashchange", () => {
  const before = route;
  route = new Route(location.hash);
  positions.set(entryKey, window.scrollY);
  entryKey = markEntry();
  wantedScroll = positions.get(entryKey);
  update();
  if (["name", "id", "page"].some((name) => route.get(name) !== before.get(name)) || route.view !== before.view) {
    if (!positions.has(entryKey)) window.scrollTo(0, 0);
    if (!document.activeElement.closest("nav")) main.focus({ preventScroll: true });
  }
});

main.addEventListener("input", ({ target }) => {
  if (!target.name) return;
  const address = route.with({ [target.name]: target.value });
  route = new Route(address);
  update();
  history.replaceState(entryKey, "", address);
});

main.addEventListener("submit", (event) => {
  event.preventDefault();
  const field = document.getElementById("token");
  agent.unlock(field.value);
  field.value = "";
});

document.addEventListener("keydown", (event) => {
  const field = main.querySelector("input[type=search]");
  if (event.key !== "/" || !field || event.ctrlKey || event.metaKey || event.target.matches("input, select")) return;
  event.preventDefault();
  field.focus();
});

// The browser would restore the position before the view is there.
history.scrollRestoration = "manual";
for (const kind of ["wheel", "touchstart", "keydown", "pointerdown"]) {
  window.addEventListener(kind, () => (wantedScroll = undefined), { passive: true });
}

document.getElementById("skip").addEventListener("click", () => main.focus());
window.addEventListener("resize", scheduleUpdate);
agent.connect();
update();
