// The read-only key browser: a listing with folders, a value with its versions, and live updates.

import { showDeleted, undelete } from "./deleted.js";
import { diff } from "./diff.js";
import { go, link, parameter } from "./route.js";
import {
  authorOf,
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
  timeOf,
  utf8,
} from "./text.js";
import { button, choices, code, facts, find, note, rangeText, replace } from "./widgets.js";
import { Denied, NoToken, Rejected, get, subscribe, withQuery } from "./wire.js";

const [list, value, none, more, live] = ["list", "value", "none", "more", "live"].map(find);
const table = list.querySelector("table");
const rows = () => Array.from(table.tBodies[0].rows);

const SLASH = 0x2f;
const PAGE_ROWS = 100;

/** The key prefix that is being listed. */
let prefix = new Uint8Array();
/** The first key of the next page, and the revision of the first page. */
let [next, revision] = [null, 0];
/** The query parameters that limit the listing to the prefix, and to what the client may read. */
let bounds = {};
/** The selected key in base64url, its revision (undefined for the latest), and the one compared. */
let selection = {};
let format = "text";
let watch = null;

const headers = ["Key", "Value", "Size", "Revision"].map((it) =>
  create("th", { scope: "col" }, it),
);
table.tHead.append(create("tr", {}, ...headers));
find("search").addEventListener("submit", (event) => event.preventDefault());
find("prefix").addEventListener("input", ({ target }) =>
  go({ prefix: target.value, before: null }, true),
);
live.addEventListener("change", () => listKeys());
more.addEventListener("click", () => load(next));
addEventListener("hashchange", () => location.hash.startsWith("#keys") || watch?.abort());

const navigate = (to) => go({ prefix: parameter(to), before: null });
const select = (key) => go({ key: key && parameter(key), revision: null, compare: null });

/** Shows the listing and the key that the route describes. */
export function openKeys(route, { ranges }, signal) {
  prefix = bytes(route.prefix ?? "");
  if (find("prefix").value !== (route.prefix ?? "")) find("prefix").value = route.prefix ?? "";
  showPath();
  replace(find("views"), choices("view", { Current: "", Deleted: "deleted" }));
  const range = chooseRange(route, ranges);
  const before = JSON.stringify(bounds);
  bounds = { prefix: encode(prefix), from: range?.from, to: range?.to };
  const isDenied = Boolean(ranges) && !range;
  list.hidden = live.parentElement.hidden = isDenied || route.view === "deleted";
  find("deleted").hidden = !list.hidden;
  if (list.hidden) watch?.abort();
  if (isDenied) replace(find("deleted"), [note("This client may not read any of these keys.")]);
  else if (list.hidden) showDeleted(bounds, signal);
  else if (JSON.stringify(bounds) !== before || watch?.signal.aborted !== false) listKeys();
  const key = route.key && encode(bytes(route.key));
  selection = { key, at: route.revision, compare: route.compare };
  format = Object.hasOwn(FORMATS, route.format) ? route.format : "text";
  show();
}

/** Lists a confined client's ranges, and returns one that has keys with the prefix. */
function chooseRange(route, ranges) {
  const overlaps = ({ from, to }) =>
    !isBefore(prefix, decode(from).subarray(0, prefix.length)) &&
    (!to || isBefore(prefix, decode(to)));
  const candidates = ranges?.filter(overlaps) ?? [];
  const chosen =
    candidates.find((it) => parameter(decode(it.from)) === route.from) ?? candidates[0];
  const links = (ranges ?? []).map((range) => {
    const from = decode(range.from);
    const folder = range.kind === "range" ? "" : parameter(from);
    const to = { tab: "keys", view: route.view, prefix: folder, from: parameter(from) };
    return link(code(rangeText(range)), to, { "aria-current": range === chosen });
  });
  replace(find("ranges"), links);
  return chosen;
}

/** Lists the keys, and watches them if live updates are enabled. */
async function listKeys() {
  watch?.abort();
  const own = (watch = new AbortController());
  await load(null);
  if (!live.checked || own.signal.aborted) return;
  subscribe(withQuery("watch", { ...bounds, from_revision: revision + 1 }), {
    signal: own.signal,
    onEvent: (name, { changes }) => name === "changes" && changes.forEach(change),
    // If the watch is rejected, for example after a compaction, reload the list.
    onError: (error) =>
      error instanceof Rejected &&
      !(error instanceof NoToken || error instanceof Denied) &&
      setTimeout(() => own.signal.aborted || listKeys(), 1000),
  });
}

/** Renders the breadcrumbs, with a button for each parent folder. */
function showPath() {
  const ends = Array.from(prefix.keys(), (at) => at + 1).filter((end) => prefix[end - 1] === SLASH);
  const parts = [0, ...ends].map((end, index, all) => {
    const name = index ? line(prefix.subarray(all[index - 1], end - 1)) : "All keys";
    return button(name, () => navigate(prefix.slice(0, end)));
  });
  find("path").replaceChildren(...parts);
}

let lastRequest = 0;

/** Loads the page that starts at `from`. Responses to superseded requests are ignored. */
async function load(from, limit = PAGE_ROWS) {
  const number = ++lastRequest;
  try {
    const page = await get("keys", { ...bounds, from: from ?? bounds.from, limit, delimiter: "/" });
    if (number !== lastRequest) return;
    const fresh = page.rows.map(row);
    const focused = document.activeElement?.closest("#list tr")?.dataset.key;
    if (!from) {
      table.tBodies[0].replaceChildren();
      revision = page.revision;
    }
    table.tBodies[0].append(...fresh);
    table.style.setProperty("--revision-length", integer(page.revision).length);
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
  const open = () => (entry.folder ? navigate(key) : select(key));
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
  element.setAttribute("aria-current", name === selection.key);
  return element;
}

/** Shows the selected key. */
async function show() {
  const wanted = selection;
  const { key, at, compare } = wanted;
  rows().forEach((one) => one.setAttribute("aria-current", one.dataset.key === key));
  if (!key) return void (value.hidden = true);
  const read = (revision) => get("key", { key, revision });
  let content;
  try {
    const [found, other] = await Promise.all([read(at), compare && read(compare)]);
    content = [...describe(found, other), ...(await restoration(found, read)), ...versions(found)];
  } catch (error) {
    content = [create("p", {}, `Cannot read the key: ${error.message}.`)];
  }
  if (selection !== wanted) return;
  const title = create("span", {}, line(decode(key)));
  const closer = button("×", close, { "aria-label": "Close" });
  replace(value, [create("h3", {}, title, closer), ...content]);
  value.hidden = false;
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
    if (!selection.at) await show();
  }
  isReading = false;
}

const versionAt = (found) => found.versions.find((it) => it.revision <= found.revision);
const isTruncated = (row) => Boolean(row) && decode(row.value).length < row.bytes;

/** Renders a version of a key, or its difference from another version. */
function describe(found, other) {
  const { row } = found;
  const all = row
    ? {
        Size: size(row.bytes),
        Revision: integer(row.revision),
        Created: integer(row.create_revision),
        Version: integer(row.version),
      }
    : { Deleted: `does not exist at revision ${integer(found.revision)}` };
  if (row?.lease) all.Lease = row.lease;
  const current = versionAt(found);
  if (current) [all.Author, all.Time] = [authorOf(current), timeOf(current)];
  if (!row && !other) return [facts(all)];
  const formats = Object.keys(FORMATS).map((name) =>
    button(name, () => go({ format: name }, true), { "aria-pressed": name === format }),
  );
  const parts = [facts(all), create("div", { role: "group", "aria-label": "Format" }, ...formats)];
  const text = ({ row }) => (row ? FORMATS[format](decode(row.value), isTruncated(row)) : "");
  if (other) {
    const pair = [other, found].toSorted((a, b) => a.revision - b.revision);
    const [from, to] = pair.map((it) => integer(it.row?.revision ?? it.revision));
    parts.push(create("h4", {}, `Changes from revision ${from} to ${to}`));
    parts.push(create("pre", { tabindex: 0, class: "diff" }, ...diff(...pair.map(text))));
  } else parts.push(create("pre", { tabindex: 0 }, text(found)));
  const long = [row, other?.row].find(isTruncated);
  const cut = long && `The first ${size(decode(long.value).length)} of ${size(long.bytes)}.`;
  return cut ? [...parts, create("p", {}, cut)] : parts;
}

/** Renders the command that restores a key, if it is deleted and its value is not compacted. */
async function restoration({ versions: [last] }, read) {
  if (last?.bytes !== null) return [];
  const { row } = await read(last.revision - 1).catch(() => ({}));
  if (!row) return [];
  const deletion = { first: row.key, last: row.key, revision: last.revision };
  return [create("h4", {}, "To restore the deleted key"), create("div", {}, undelete(deletion))];
}

function versions(found) {
  const items = found.versions.map((version) => {
    const { revision: at } = version;
    const what = version.bytes === null ? "deleted" : size(version.bytes);
    const stamp = version.author ? [timeOf(version), authorOf(version)] : [];
    const [isShown, isCompared] = [version === versionAt(found), `${at}` === selection.compare];
    const text = [integer(at), what, ...stamp].join(" · ");
    const open = button(text, () => go({ revision: at, compare: null }), {
      "aria-pressed": isShown,
    });
    const compare = button(`Compare with ${at}`, () => go({ compare: isCompared ? null : at }), {
      "aria-pressed": isCompared,
    });
    return create("li", {}, open, isShown ? "" : compare);
  });
  if (found.base_revision && items.length) {
    const compare = () => go({ compare: found.base_revision });
    items.push(create("li", {}, button("Compare with the value before these versions", compare)));
  }
  return [
    ...(items.length ? [create("h4", {}, "Versions by revision"), create("ol", {}, ...items)] : []),
    ...(found.more ? [create("p", {}, "Older versions are not listed.")] : []),
  ];
}

function close() {
  const element = rows().find((one) => one.dataset.key === selection.key);
  element?.querySelector("button").focus();
  select(null);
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
      const problem = isTruncated ? "too large to show as JSON" : "not JSON";
      return `The value is ${problem}:\n${FORMATS.text(data, isTruncated)}`;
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
    if (key === selection.key) refresh();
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
const isPastEnd = (key) => next && !isBefore(decode(key), decode(next));

function isBefore(key, other) {
  const at = key.findIndex((byte, index) => byte !== other[index]);
  return at < 0 ? key.length < other.length : key[at] < other[at];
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
