// Selects the tab, and renders the health summary and the overview.

import { openAudit, openBackups, openClients, showConnections, showSchedule } from "./admin.js";
import { showEvents } from "./events.js";
import { openKeys, setDoubt } from "./keys.js";
import { openLeases } from "./leases.js";
import { Plots } from "./plots.js";
import { route } from "./route.js";
import { create, duration, size, time, integer, setText, zonedClock } from "./text.js";
import { openUsage } from "./usage.js";
import { choices, find, pause, replace } from "./widgets.js";
import { NoToken, ApiError, Denied, Rejected, get, subscribe } from "./wire.js";

const plots = new Plots(find("plots"));
/** The time of the last status on the browser's and node's clocks, and whether none was missed. */
let [lastReceived, lastNodeTime, isComplete] = [0, 0, false];
/** When the history was last requested. */
let lastLoaded = 0;

/** Returns the CSS class with a member's colour, which the table and all plots share. */
const colour = (nodes, id) => `node-${nodes.findIndex((node) => node.id === id) % 8}`;

function showHealth([first, ...others]) {
  document.title = `${find("cluster").textContent}: ${first.text}`;
  find("health").dataset.severity = first.severity;
  setText(find("sentence"), `${first.text}.`);
  const lines = others.map((finding) =>
    create("li", { "data-severity": finding.severity }, `${finding.text}. `, ...details(finding)),
  );
  replace(find("command"), details(first));
  replace(find("findings"), lines);
}

/** Renders the suggested command and the reasons of a finding. */
function details({ severity, command, place, page, reasons = [] }) {
  const where = page ? `${place}; quicraft manual ${page}` : place;
  const next = () =>
    create("span", { class: "command" }, create("code", {}, command), create("small", {}, where));
  const why = reasons.map((reason) => create("small", { class: "reason" }, reason));
  if (command) return [next(), ...why];
  if (severity === "good" || !page) return why;
  return [...why, create("small", {}, `quicraft manual ${page}`)];
}

const or = (value, text) => (value == null ? "–" : text(value));
const state = (node) => {
  if (!node.answers) return "down";
  if (node.role === "repairing" || node.role === "candidate") return node.role;
  return node.lag >= 10000 ? "behind" : "up";
};
const certificate = ({ name, days_left: days }) =>
  days < 0 ? "expired" : `${integer(days)} d${name === "ca" ? " (ca)" : ""}`;

const addresses = (node) =>
  [...new Set([node.address, node.peer_address])].filter(Boolean).join("\n");

const COLUMNS = [
  ["Node", (node) => node.name],
  ["Role", (node) => node.role ?? "–"],
  ["State", state],
  ["Address", addresses, "For clients, and for peers"],
  ["Term", (node) => or(node.term, integer)],
  ["Lag", (node) => or(node.lag, integer), "Committed entries not applied yet"],
  ["Round trip", (node) => or(node.round_trip_us, time), "From the node serving this page"],
  ["fsync p99", (node) => or(node.sync_p99_us, time), "99th percentile of WAL fsync latency"],
  ["Disk free", (node) => or(node.disk_free_bytes, size)],
  ["Store", (node) => or(node.store_bytes, (bytes) => share(bytes, node.store_bytes_max))],
  ["Version", (node) => node.version ?? "–"],
  ["Certificate", (node) => or(node.certificate, certificate), "Time to the earliest expiry"],
  [
    "Last contact",
    (node) => or(node.heard_ms_ago, (ms) => (node.answers ? "now" : `${duration(ms)} ago`)),
  ],
];

const share = (bytes, max) =>
  `${size(bytes)}${max ? ` · ${Math.floor((bytes * 100) / max)}%` : ""}`;

function showMembers(view) {
  const table = find("members");
  if (!table.tHead.rows.length) {
    const heads = COLUMNS.map(([name, , title]) => create("th", { scope: "col", title }, name));
    table.tHead.append(create("tr", {}, ...heads));
  }
  const [body] = table.tBodies;
  const ids = view.nodes.map((node) => `${node.id}`);
  if (ids.join() !== Array.from(body.rows, (row) => row.dataset.id).join()) {
    body.replaceChildren(
      ...ids.map((id) =>
        create(
          "tr",
          { "data-id": id },
          ...COLUMNS.map(([name]) => create("td", { "data-name": name })),
        ),
      ),
    );
  }
  view.nodes.forEach((node, index) => {
    const row = body.rows[index];
    row.className = colour(view.nodes, node.id);
    row.classList.toggle("silent", !node.answers);
    row.classList.toggle("leads", node.role === "leader");
    row.dataset.state = state(node);
    row.title = node.error ?? "";
    COLUMNS.forEach(([, text], column) => setText(row.cells[column], text(node)));
  });
}

/** Removes the statements that hold only while the status is current. */
function forgetMemberStates() {
  for (const row of find("members").tBodies[0].rows) {
    row.dataset.state = "unknown";
    row.classList.remove("leads");
    for (const cell of row.cells)
      if (VOLATILE_COLUMNS.includes(cell.dataset.name)) setText(cell, "unknown");
  }
}

const VOLATILE_COLUMNS = ["Role", "State", "Last contact"];

/** Why the keys on the node that serves the page may be outdated, or null. */
function doubtAbout(own, nodes) {
  if (!nodes.some((node) => node.role === "leader")) return "the node has no leader";
  return own && state(own) !== "up" ? "the node is not in sync with the leader" : null;
}

/** Renders the node's settings. Default values are dimmed, so that explicit ones stand out. */
async function showSettings() {
  const text = await get("settings").catch((error) => `${error.message}`);
  const lines = text.split("\n").map((line) => {
    return create("span", line.includes("# default") ? { class: "default" } : {}, `${line}\n`);
  });
  find("settings")
    .querySelector("pre")
    .replaceChildren(...lines);
}

function show(view) {
  // Reload the history if the tab was suspended or the node's clock was stepped.
  const isDue = plots.period && Date.now() - lastLoaded > DAY_REFRESH_MS;
  if (!isComplete || isDue || Math.abs(view.now_ms - lastNodeTime) > GAP_MS) loadHistory();
  [lastReceived, lastNodeTime, isComplete] = [Date.now(), view.now_ms, true];
  document.body.className = "known";
  const own = view.nodes.find((node) => node.id === view.node);
  setText(find("cluster"), view.cluster);
  setText(find("origin"), `as seen by ${own?.name ?? "this node"} at ${zonedClock(view.now_ms)}`);
  showHealth(view.findings);
  showMembers(view);
  setDoubt(doubtAbout(own, view.nodes));
  showEvents(view.events);
  showConnections(view);
  showSchedule(view);
  setText(find("settings").querySelector("small"), `of ${own?.name ?? "this node"}`);
  plots.members(view.nodes.map(({ id, name }) => ({ id, name, colour: colour(view.nodes, id) })));
  if (!plots.period) plots.add(view.series, view.now_ms);
  setText(find("plots-title"), plots.title);
}

/** Shows a connection error. The last known state stays visible, marked as stale. */
function showError(error) {
  isComplete = false;
  document.body.classList.add("stale");
  forgetMemberStates();
  setDoubt(error instanceof ApiError ? error.message : "the node does not respond");
  if (error instanceof NoToken) {
    const why =
      "A token expires after one hour or when its node restarts. " +
      "Open the link that the command prints";
    showHealth([
      {
        severity: "unknown",
        text: "This page needs a new token",
        command: "quicraft ui",
        place: "with a client certificate",
      },
      { severity: "unknown", text: why },
    ]);
  } else if (error instanceof Denied) {
    // The client was confined while the page was open.
    setTimeout(start, RETRY_MS);
  } else {
    const last = `since ${zonedClock(lastReceived)}. Showing its last state`;
    const since = lastReceived ? last : "yet";
    const text =
      error instanceof ApiError
        ? `No current status: ${error.message}`
        : `The node serving this page has not responded ${since}`;
    const [command, place] = ["quicraft status", "queries all nodes"];
    showHealth([{ severity: "bad", text, command, place }]);
  }
}

/** Loads the samples and events from before the stream started. */
async function loadHistory() {
  const { period } = plots;
  lastLoaded = Date.now();
  try {
    const past = await get(period ? "day" : "history");
    if (period === plots.period) plots.add(past.series, past.now_ms, true);
    showEvents(past.events);
  } catch {
    // Retry with the next status.
    isComplete = false;
  }
}

function openOverview(now) {
  const { hours } = now;
  replace(find("periods"), choices("hours", PERIODS));
  const period = Object.values(PERIODS).includes(hours) ? hours * 3_600_000 : 0;
  if (period !== plots.period) {
    plots.period = period;
    setText(find("plots-title"), plots.title);
    loadHistory();
  }
  openUsage(now);
}

/** For each tab, the function that opens it and the permission that it requires. */
const TABS = new Map([
  ["overview", [openOverview, "monitor"]],
  ["keys", [openKeys]],
  ["clients", [openClients, "monitor"]],
  ["leases", [openLeases]],
  ["backups", [openBackups, "monitor"]],
  ["audit", [openAudit, "manage"]],
]);
const WITHHELD = {
  monitor: "This tab is withheld from a client that is confined to some keys.",
  manage: "This tab is shown only to administrators.",
};

/** What the client may see, and the controller that stops the current tab's requests. */
let [access, visit] = [null, null];

function showTab() {
  if (!access) return;
  if (!TABS.has(route().tab))
    history.replaceState(null, "", access.monitor ? "#overview" : "#keys");
  const now = route();
  const [open, needed] = TABS.get(now.tab);
  const isAllowed = !needed || access[needed];
  for (const one of find("tabs").children) one.ariaCurrent = one.hash === `#${now.tab}`;
  for (const one of document.querySelectorAll("[data-tab]"))
    one.hidden = !isAllowed || one.dataset.tab !== now.tab;
  find("withheld").hidden = isAllowed;
  visit?.abort();
  visit = new AbortController();
  if (isAllowed) open(now, access, visit.signal);
  else setText(find("withheld"), WITHHELD[needed]);
}

/** Loads the client's permissions. Without the status stream, they are polled for changes. */
async function start() {
  for (;;) {
    try {
      const known = JSON.stringify(access);
      access = await get("access");
      // The tab must be visible before it can take the focus.
      document.body.classList.add("known");
      if (JSON.stringify(access) !== known) showTab();
      if (access.monitor) return subscribe("events", { onEvent, onError: showError });
      document.body.className = "known";
      setDoubt(null);
      showHealth([{ severity: "unknown", text: "This client is confined to some keys" }]);
    } catch (error) {
      showError(error);
      if (error instanceof Rejected) return;
    }
    await pause(RETRY_MS);
  }
}

const PERIODS = { "10 min": "", "3 h": "3", "24 h": "24" };
const DAY_REFRESH_MS = 60_000;
const RETRY_MS = 3000;
/** Each status has five seconds of samples, so a longer gap requires reloading the history. */
const GAP_MS = 4000;
find("settings").addEventListener("toggle", ({ target }) => target.open && showSettings());
const onEvent = (name, view) => name === "status" && show(view);
addEventListener("hashchange", showTab);
start();
