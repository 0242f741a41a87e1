// The read-only key browser: a listing with folders, a value with its versions, and live updates.

import {
  bytes,
  create,
  decode,
  encode,
  hexDump,
  integer,
  line,
  plain,
  setText,
  size,
  utf8,
} from "./text.js";
import { Denied, NoToken, Rejected, get, subscribe } from "./wire.js";

const find = (id) => document.getElementById(id);
const [list, value, none, more, live] = ["list", "value", "none", "more", "live"].map(find);
const table = list.querySelector("table");
const rows = () => Array.from(table.tBodies[0].rows);

const SLASH = 0x2f;
const PAGE_ROWS = 100;

/** The key prefix that is being listed. */
let prefix = new Uint8Array();
/** The first key of the next page, and the revision of the first page. */
let [next, revision] = [null, 0];
/** The selected key in base64url, its revision (null for the latest), and the display format. */
let [shown, shownAt, format] = [null, null, "text"];
let watch = null;

export function start() {
  const names = ["Key", "Value", "Size", "Revision"];
  const headers = names.map((name) => create("th", { scope: "col" }, name));
  table.tHead.append(create("tr", {}, ...headers));
  find("search").addEventListener("submit", (event) => event.preventDefault());
  find("prefix").addEventListener("input", (event) => navigate(bytes(event.target.value)));
  live.addEventListener("change", () => navigate(prefix));
  more.addEventListener("click", () => load(next));
  navigate(prefix);
}

/** Lists the keys with this prefix, and watches them if live updates are enabled. */
async function navigate(to) {
  prefix = to;
  const input = find("prefix");
  if (line(bytes(input.value)) !== line(to)) input.value = line(to);
  showPath();
  watch?.abort();
  const own = (watch = new AbortController());
  await load(null);
  if (!live.checked || own.signal.aborted) return;
  subscribe(`watch?prefix=${encode(prefix)}&from_revision=${revision + 1}`, {
    signal: own.signal,
    onEvent: (name, { changes }) => name === "changes" && changes.forEach(change),
    // If the watch is rejected, for example after a compaction, reload the list.
    onError: (error) =>
      error instanceof Rejected &&
      !(error instanceof NoToken || error instanceof Denied) &&
      setTimeout(() => watch === own && navigate(prefix), 1000),
  });
}

/** Renders the breadcrumbs, with a button for each parent folder. */
function showPath() {
  const ends = Array.from(prefix.keys(), (at) => at + 1).filter((end) => prefix[end - 1] === SLASH);
  const parts = [0, ...ends].map((end, index, all) => {
    const name = index ? line(prefix.subarray(all[index - 1], end - 1)) : "All keys";
    return create("button", { type: "button", click: () => navigate(prefix.slice(0, end)) }, name);
  });
  find("path").replaceChildren(...parts);
}

let lastRequest = 0;

/** Loads the page that starts at `from`. Responses to superseded requests are ignored. */
async function load(from, limit = PAGE_ROWS) {
  const number = ++lastRequest;
  try {
    const page = await get("keys", { prefix: encode(prefix), from, limit, delimiter: "/" });
    if (number !== lastRequest) return;
    const fresh = page.rows.map(row);
    const focused = document.activeElement?.closest("#list tr")?.dataset.key;
    if (!from) {
      table.tBodies[0].replaceChildren();
      revision = page.revision;
    }
    table.tBodies[0].append(...fresh);
    // Keep the keyboard focus on the same key when live updates rebuild the list.
    const again = fresh.find((one) => one.dataset.key === focused);
    again?.querySelector("button").focus({ preventScroll: true });
    next = page.next;
    more.hidden = !next;
    // An empty page means that the node has scanned only deleted keys so far.
    if (next && !fresh.length) return await load(next, limit);
    setText(
      none,
      rows().length ? "" : prefix.length ? "No keys have this prefix." : "There are no keys yet.",
    );
  } catch (error) {
    if (number === lastRequest) setText(none, `Cannot list the keys: ${error.message}.`);
  }
}

function row(entry) {
  const name = entry.folder ?? entry.key;
  const key = decode(name);
  const open = () => (entry.folder ? navigate(key) : show(name));
  const text = line(key.subarray(prefix.lastIndexOf(SLASH) + 1));
  const cells = [
    create("td", {}, create("button", { type: "button", click: open }, text || "(empty)")),
  ];
  if (entry.folder) {
    cells.push(create("td"), create("td"), create("td"));
  } else {
    const data = decode(entry.value);
    const isTruncated = data.length < entry.bytes;
    const preview = line(data, isTruncated) + (isTruncated ? " …" : "");
    cells.push(create("td", { class: "preview" }, preview));
    cells.push(create("td", {}, size(entry.bytes)), create("td", {}, integer(entry.revision)));
  }
  const element = create(
    "tr",
    { "data-key": name, class: entry.folder ? "folder" : "key" },
    ...cells,
  );
  element.setAttribute("aria-current", name === shown);
  return element;
}

/** Shows a key at a given revision, or at the latest one. */
async function show(key, at = null) {
  [shown, shownAt] = [key, at];
  const isWanted = () => shown === key && shownAt === at;
  rows().forEach((one) => one.setAttribute("aria-current", one.dataset.key === key));
  try {
    const found = await get("key", { key, revision: at });
    if (isWanted()) showValue(key, found);
  } catch (error) {
    const text = `Cannot read the key: ${error.message}.`;
    if (isWanted()) value.replaceChildren(create("p", {}, text));
  }
  value.hidden = shown === null;
}

/** Whether the selected key is being reloaded, and whether it has changed again since. */
let [isReading, hasChanged] = [false, false];

/** Reloads the selected key, with at most one request in flight however often it changes. */
async function refresh() {
  hasChanged = true;
  if (isReading) return;
  isReading = true;
  while (hasChanged) {
    hasChanged = false;
    // Do not replace an older version that the user has selected.
    if (shown !== null && shownAt === null) await show(shown);
  }
  isReading = false;
}

const authorOf = ({ author }) => (author ? plain(author) : "(unknown)");
const timeOf = ({ time_ms }) => (time_ms ? new Date(time_ms).toLocaleString("sv-SE") : "(unknown)");

function showValue(key, { revision: at, row: found, versions, more: hasMore }) {
  const data = decode(found?.value ?? "");
  const isTruncated = data.length < (found?.bytes ?? 0);
  const facts = found
    ? {
        Size: size(found.bytes),
        Revision: integer(found.revision),
        Created: integer(found.create_revision),
        Version: integer(found.version),
      }
    : { Deleted: `does not exist at revision ${integer(at)}` };
  if (found?.lease) facts.Lease = found.lease;
  const current = versions.find((version) => version.revision <= at);
  if (current) [facts.Author, facts.Time] = [authorOf(current), timeOf(current)];
  const content = create("pre", { tabindex: 0 });
  const formats = create("div", { role: "group", "aria-label": "Format" });
  const choose = (name) => {
    format = name;
    setText(content, FORMATS[name](data, isTruncated));
    for (const one of formats.children) one.setAttribute("aria-pressed", one.textContent === name);
  };
  const button = (text, click, attributes = {}) =>
    create("button", { type: "button", click, ...attributes }, text);
  formats.append(...Object.keys(FORMATS).map((name) => button(name, () => choose(name))));
  choose(format);
  const old = versions.map((version) => {
    const what = version.bytes === null ? "deleted" : size(version.bytes);
    const stamp = version.author ? [timeOf(version), authorOf(version)] : [];
    const text = [integer(version.revision), what, ...stamp].join(" · ");
    const isShown = version.revision === (found?.revision ?? at);
    return create(
      "li",
      {},
      button(text, () => show(key, version.revision), { "aria-pressed": isShown }),
    );
  });
  const active = document.activeElement;
  const focused = value.contains(active) ? active.textContent : null;
  value.replaceChildren(
    create(
      "h3",
      {},
      create("span", {}, line(decode(key))),
      button("×", close, { "aria-label": "Close" }),
    ),
    create(
      "dl",
      {},
      ...Object.entries(facts).map(([name, text]) =>
        create("div", {}, create("dt", {}, name), create("dd", {}, text)),
      ),
    ),
    ...(found ? [formats, content] : []),
    ...(isTruncated
      ? [create("p", {}, `The first ${size(data.length)} of ${size(found.bytes)}.`)]
      : []),
    ...(old.length > 1 || !found
      ? [create("h4", {}, "Versions by revision"), create("ol", {}, ...old)]
      : []),
    ...(hasMore ? [create("p", {}, "Older versions are not listed.")] : []),
  );
  // Restore the keyboard focus to the same button.
  const buttons = Array.from(value.querySelectorAll("button"));
  buttons.find((one) => one.textContent === focused)?.focus({ preventScroll: true });
}

function close() {
  const element = rows().find((one) => one.dataset.key === shown);
  [shown, value.hidden] = [null, true];
  element?.setAttribute("aria-current", false);
  element?.querySelector("button").focus();
}

/** A JSON reviver that preserves numbers verbatim, because JavaScript rounds large ones. */
const exact = (_, value, context) =>
  typeof value === "number" && JSON.rawJSON && context ? JSON.rawJSON(context.source) : value;

const FORMATS = {
  text(data, isTruncated) {
    const text = utf8(data, isTruncated);
    return text === null ? line(data) : plain(text, "\n\t");
  },
  JSON(data, isTruncated) {
    try {
      const text = utf8(data).replace(/^\ufeff/, "");
      return plain(JSON.stringify(JSON.parse(text, exact), null, 2), "\n");
    } catch {
      return isTruncated ? "The value is too large to show as JSON." : "The value is not JSON.";
    }
  },
  hex: hexDump,
};

/** The latest change of each key, pending until the next animation frame. */
const changes = new Map();
/** Background tabs get no animation frames, so the oldest changes beyond this limit are dropped. */
const CHANGES_MAX = 1000;
let hasDropped = false;

function change(one) {
  if (!changes.size) requestAnimationFrame(showChanges);
  changes.set(one.key, one.row);
  if (changes.size <= CHANGES_MAX) return;
  changes.delete(changes.keys().next().value);
  hasDropped = true;
}

function showChanges() {
  const known = new Map(rows().map((one) => [one.dataset.key, one]));
  const fresh = [];
  for (const [key, now] of changes) {
    const element = known.get(key) ?? known.get(folderOf(key));
    if (!element && now && !isPastEnd(key)) fresh.push(key);
    if (!element) continue;
    if (element.dataset.key === key) {
      element.classList.toggle("removed", !now);
      // Keep the button element, so that it retains the focus.
      if (now)
        Array.from(row(now).cells)
          .slice(1)
          .forEach((cell, at) => setText(element.cells[at + 1], cell.textContent));
    }
    flash(element);
    if (key === shown) refresh();
  }
  if (hasDropped) {
    // Reload the list to pick up the dropped changes.
    fresh.push(changes.keys().next().value);
    refresh();
    hasDropped = false;
  }
  changes.clear();
  if (fresh.length) reload(fresh);
}

/** Whether the key sorts after the pages that have been loaded. */
function isPastEnd(key) {
  if (!next) return false;
  const [own, end] = [decode(key), decode(next)];
  const at = own.findIndex((byte, index) => byte !== end[index]);
  return at < 0 ? own.length >= end.length : !(own[at] < end[at]);
}

/** Returns the listed folder that contains this key, or null. */
function folderOf(key) {
  const all = decode(key);
  const end = all.indexOf(SLASH, prefix.length) + 1;
  return end ? encode(all.subarray(0, end)) : null;
}

function flash(element) {
  element.classList.remove("changed");
  // Force a reflow, so that the animation restarts.
  void element.offsetWidth;
  element.classList.add("changed");
}

/** New keys for the next reload; null if no reload is in progress. */
let waiting = null;

/** Reloads the list to show new keys, at most twice per second, and highlights them. */
async function reload(keys) {
  if (waiting) return void waiting.push(...keys);
  waiting = [];
  await load(null, Math.max(PAGE_ROWS, Math.min(rows().length + keys.length, 1000)));
  const names = new Set(keys.flatMap((key) => [key, folderOf(key)]));
  rows()
    .filter((one) => names.has(one.dataset.key))
    .forEach(flash);
  setTimeout(() => {
    const left = waiting;
    waiting = null;
    if (left.length) reload(left);
  }, 500);
}
