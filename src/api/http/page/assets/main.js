// Renders the health summary, members, events and clients. See also `plots.js`, `keys.js` and
// `usage.js`.

import { start as startKeys } from "./keys.js";
import { Plots } from "./plots.js";
import { ago, clock, create, size, time, integer, setText } from "./text.js";
import { start as startUsage } from "./usage.js";
import { NoToken, ApiError, Denied, get, subscribe } from "./wire.js";

const find = (id) => document.getElementById(id);
const plots = new Plots(find("plots"));
/** The time of the last status on the browser's and node's clocks, and whether none was missed. */
let [lastReceived, lastNodeTime, isComplete] = [0, 0, false];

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
  return severity === "good" ? why : [...why, create("small", {}, `quicraft manual ${page}`)];
}

/** Replaces the children only if they differ, to preserve the user's selection. */
function replace(parent, children) {
  const same =
    children.length === parent.children.length &&
    children.every((child, index) => child.isEqualNode(parent.children[index]));
  if (!same) parent.replaceChildren(...children);
}

const or = (value, text) => (value == null ? "–" : text(value));
const state = (node) => {
  if (!node.answers) return "down";
  if (node.role === "repairing" || node.role === "candidate") return node.role;
  return node.lag >= 10000 ? "behind" : "up";
};
const certificate = ({ name, days_left: days }) =>
  days < 0 ? "expired" : `${integer(days)} d${name === "ca" ? " (ca)" : ""}`;

const COLUMNS = [
  ["Node", (node) => node.name],
  ["Role", (node) => node.role ?? "–"],
  ["State", state],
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
    (node) => or(node.heard_ms_ago, (ms) => (node.answers ? "now" : `${ago(ms)} ago`)),
  ],
];

const share = (bytes, max) =>
  `${size(bytes)}${max ? ` · ${Math.floor((bytes * 100) / max)} %` : ""}`;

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
    row.className = `${colour(view.nodes, node.id)}${node.answers ? "" : " silent"}${node.role === "leader" ? " leads" : ""}`;
    row.dataset.state = state(node);
    row.title = node.error ?? "";
    COLUMNS.forEach(([, text], column) => setText(row.cells[column], text(node)));
  });
}

function showEvents(events) {
  const list = find("events");
  for (const event of events) {
    const key = `${event.node} ${event.text}`;
    const isSame = ({ dataset }) =>
      dataset.key === key && Math.abs(dataset.at - event.at_ms) < SAME_MS;
    if (Array.from(list.children).some(isSame)) continue;
    const at = new Date(event.at_ms);
    // A log line may have structured fields after its message.
    const [, message, fields] = /^(.*?)((?: \w+=.*)?)$/.exec(event.text);
    const line = create(
      "li",
      event.is_warning ? { class: "warning" } : {},
      create("time", { datetime: at.toISOString() }, clock(event.at_ms)),
      create("span", {}, message, create("small", {}, fields)),
    );
    Object.assign(line.dataset, { at: event.at_ms, key });
    const older = Array.from(list.children).find(
      (other) => Number(other.dataset.at) <= event.at_ms,
    );
    list.insertBefore(line, older ?? null);
    if (list.children.length > EVENTS_MAX) list.lastChild.remove();
  }
}

/** Renders the connected clients, with their connections per member. */
function showClients({ clients, nodes }) {
  const names = new Map(nodes.map(({ id, name }) => [id, name]));
  const row = (tag, cells, scope) =>
    create("tr", {}, ...cells.map((cell) => create(tag, { scope }, cell)));
  const table = find("clients");
  replace(table.tHead, clients.length ? [row("th", ["Client", "Role", "Connections"], "col")] : []);
  const rows = clients.map(({ name, role, connections }) => {
    const to = connections.map(([id, count]) => `${names.get(id)} ${integer(count)}`);
    return row("td", [name, role, to.join(" · ")]);
  });
  replace(table.tBodies[0], rows);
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
  if (!isComplete || Math.abs(view.now_ms - lastNodeTime) > GAP_MS) loadHistory();
  if (!lastReceived) [startKeys, startUsage].forEach((start) => start());
  [lastReceived, lastNodeTime, isComplete] = [Date.now(), view.now_ms, true];
  document.body.className = "known";
  const own = view.nodes.find((node) => node.id === view.node);
  setText(find("cluster"), view.cluster);
  setText(find("origin"), `as seen by ${own?.name ?? "this node"} at ${clock(view.now_ms)}`);
  showHealth(view.findings);
  showMembers(view);
  showEvents(view.events);
  showClients(view);
  setText(find("settings").querySelector("small"), `of ${own?.name ?? "this node"}`);
  plots.members(view.nodes.map(({ id, name }) => ({ id, name, colour: colour(view.nodes, id) })));
  plots.add(view.series, view.now_ms);
  setText(find("plots-title"), plots.minutes > 1 ? `Last ${plots.minutes} minutes` : "Last minute");
}

/** Shows a connection error. The last known state stays visible, marked as stale. */
function showError(error) {
  isComplete = false;
  document.body.classList.add("stale");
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
    document.body.className = "confined";
    const text = "This client is confined to key prefixes. To browse its keys, enter a prefix";
    showHealth([{ severity: "unknown", text, page: "security.md" }]);
    if (!lastReceived) startKeys();
  } else {
    const since = lastReceived ? `since ${clock(lastReceived)}. Showing its last state` : "yet";
    const text =
      error instanceof ApiError
        ? `No data yet: ${error.message}`
        : `The node serving this page has not responded ${since}`;
    const [command, place] = ["quicraft status", "queries all nodes"];
    showHealth([{ severity: "bad", text, command, place }]);
  }
}

/** Loads the samples and events from before the stream started. */
async function loadHistory() {
  try {
    const past = await get("history");
    plots.add(past.series, past.now_ms, true);
    showEvents(past.events);
  } catch {
    // Retry with the next status.
    isComplete = false;
  }
}

const EVENTS_MAX = 200;
/** Equal events this close in time are duplicates: timestamps vary slightly between responses. */
const SAME_MS = 1500;
/** Each status has five seconds of samples, so a longer gap requires reloading the history. */
const GAP_MS = 4000;
find("settings").addEventListener("toggle", ({ target }) => target.open && showSettings());
const onEvent = (name, view) => name === "status" && show(view);
subscribe("events", { onEvent, onError: showError });
