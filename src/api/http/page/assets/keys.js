// The Keys tab. The route determines a *query*, and the list and the open key are rendered from one
// *state*, which was read for a query at one revision.
//
// A part of the state is shown only while the query still asks for that part, so old data never
// appears under a new heading.

import { readDeleted, renderDeleted } from "./deleted.js";
import { FORMATS } from "./formats.js";
import { readListing, renderListing, rowLimit } from "./listing.js";
import { followState } from "./live.js";
import { contains, rangeLink, spanOfKey, spansOf } from "./ranges.js";
import { go, linkHere, parameter, route } from "./route.js";
import { bytes, create, decode, encode, integer, line, setText } from "./text.js";
import { readValue, renderValue } from "./value.js";
import { bindInput, button, choices, find, folders, note, replace } from "./widgets.js";

const [browser, list, panel] = ["browser", "list", "value"].map(find);

/** The current query, or null while another tab is open, and the last state that was read. */
let [query, state] = [null, null];
/** Why the last read has failed, and why the node's data may be outdated. */
let [failure, doubt] = [null, null];
/** The signal that aborts when the route changes, and the controller of the current reads. */
let [visit, reads] = [null, null];

function queryOf(now, ranges) {
  const prefix = bytes(now.prefix ?? "");
  const key = now.key ? bytes(now.key) : null;
  const spans = spansOf(prefix, ranges);
  const isDeleted = now.view === "deleted";
  const search = now.search ?? "";
  const isKeyReadable = Boolean(key) && (!ranges || ranges.some((it) => contains(it, key)));
  const isKeyOutside = isKeyReadable && !spans.some((span) => contains(span, key));
  return {
    prefix,
    spans,
    isDeleted,
    search,
    before: now.before,
    limit: rowLimit(now.rows),
    key: key && encode(key),
    at: now.revision,
    compare: now.compare,
    format: Object.hasOwn(FORMATS, now.format) ? now.format : "text",
    isKeyReadable,
    isLive: now.live !== "off",
    watched: isKeyOutside ? [...spans, spanOfKey(key)] : spans,
    /** Queries with the same `listId` list the same keys. */
    listId: JSON.stringify([spans, isDeleted, isDeleted ? now.before : search]),
  };
}

/** Shows the list and the key that the route describes. */
export function openKeys(now, { ranges }, signal) {
  const previous = query;
  query = queryOf(now, ranges);
  visit = signal;
  showControls(now, ranges);
  restart();
  moveFocus(previous);
}

/** Sets the reason why the node may have missed changes, or null if it is current. */
export function setDoubt(reason) {
  doubt = reason;
  if (query) showLiveness();
}

function restart() {
  reads?.abort();
  reads = new AbortController();
  failure = null;
  render();
  const wanted = query;
  followState({
    load: (reader) => load(reader, wanted),
    spans: wanted.watched,
    // A hidden page must not occupy one of the browser's few connections to the node.
    isLive: wanted.isLive && !document.hidden,
    signal: AbortSignal.any([visit, reads.signal]),
    onState(fresh) {
      const previous = state;
      [state, failure] = [fresh, null];
      render();
      if (previous?.query === wanted) highlightChangesAfter(previous.revision);
      else if (document.activeElement === panel) panel.scrollIntoView({ block: "nearest" });
    },
    onError(error) {
      failure = error.message;
      render();
    },
  });
}

async function load(reader, wanted) {
  const readList = wanted.isDeleted ? readDeleted : readListing;
  const listed = wanted.spans.length ? await readList(reader, wanted) : null;
  return { query: wanted, listed, value: wanted.key && (await readValue(reader, wanted)) };
}

function showControls(now, ranges) {
  showPrefix(now.prefix);
  showSearch(now.search);
  find("search").hidden = query.isDeleted;
  find("live").checked = query.isLive;
  replace(find("views"), choices("view", { Current: "", Deleted: "deleted" }));
  replace(find("ranges"), (ranges ?? []).map(rangeLink));
  const crumbs = folders(query.prefix).map((folder, at, all) => {
    const name = at ? line(folder.subarray(all[at - 1].length, -1)) || "(empty)" : "All keys";
    return linkHere(name, { prefix: parameter(folder), rows: null, before: null });
  });
  replace(find("path"), crumbs);
}

function render() {
  browser.ariaBusy = !failure && state?.query !== query;
  list.style.setProperty("--revision-length", integer(state?.revision ?? 0).length);
  replace(list, listContent());
  panel.hidden = !query.key;
  replace(panel, query.key ? [heading(), ...valueContent()] : []);
  showLiveness();
}

const pending = (what) => [note(failure ? `Cannot read ${what}: ${failure}.` : "Loading…")];

function listContent() {
  if (!query.spans.length) return [note("This client may not read any of these keys.")];
  if (state?.query.listId !== query.listId) return pending("the keys");
  return (query.isDeleted ? renderDeleted : renderListing)(state.listed, query);
}

function heading() {
  const closer = button("×", close, { "aria-label": "Close", title: "Close (Escape)" });
  return create("h3", {}, create("span", { id: "value-title" }, line(decode(query.key))), closer);
}

function valueContent() {
  if (state?.query.key !== query.key) return pending("the key");
  // Another version of the key names its revision, and stays until the read ends to keep the focus.
  const isOtherVersion = state.query.at !== query.at || state.query.compare !== query.compare;
  if (isOtherVersion && failure) return pending("the key");
  return renderValue(state.value, query);
}

function showLiveness() {
  const problem = failure ?? doubt;
  const isShown = state?.query.listId === query.listId && state.revision !== undefined;
  const mode = isShown ? (query.isLive ? "Live" : "Paused") : "";
  setText(find("liveness"), problem ? `Not live: ${problem}.` : mode);
  setText(find("revision"), isShown ? `Revision ${integer(state.revision)}` : "");
  find("liveness").dataset.severity = problem ? "bad" : query.isLive ? "good" : "unknown";
  browser.classList.toggle("outdated", Boolean(problem));
}

function highlightChangesAfter(revision) {
  const accent = getComputedStyle(list).getPropertyValue("--accent");
  const background = [`color-mix(in srgb, ${accent} 32%, transparent)`, "transparent"];
  const easing = matchMedia("(prefers-reduced-motion)").matches ? "step-end" : "ease-out";
  for (const row of list.querySelectorAll("[data-revision]"))
    if (Number(row.dataset.revision) > revision)
      row.animate({ background }, { duration: HIGHLIGHT_MS, easing });
}

/** Moves the focus to what the user has opened, or back to the row of a key that was closed. */
function moveFocus(previous) {
  if (query.key && query.key !== previous?.key) return reveal();
  if (!previous) return;
  const crumb = find("path").lastElementChild;
  const hasLostFocus = document.activeElement === document.body;
  if (previous.key && !query.key) (linkTo(previous.key) ?? crumb).focus();
  else if (query.listId !== previous.listId && hasLostFocus) crumb.focus();
  else if (query.limit > previous.limit) list.querySelector("tbody tr:last-child a")?.focus();
}

function linkTo(key) {
  const name = parameter(decode(key));
  const opens = (it) => new URLSearchParams(it.hash.replace("?", "&")).get("key") === name;
  return Array.from(list.querySelectorAll("tr:not(.folder) a")).find(opens);
}

function reveal() {
  panel.focus({ preventScroll: true });
  panel.scrollTop = 0;
  panel.scrollIntoView({ block: "nearest" });
}

function close() {
  go({ key: null, revision: null, compare: null });
}

const HIGHLIGHT_MS = 1600;

const showPrefix = bindInput(find("prefix"), (prefix) => ({ prefix, rows: null, before: null }));
const showSearch = bindInput(find("search"), (search) => ({ search, rows: null }));
find("live").addEventListener("change", ({ target }) =>
  go({ live: target.checked ? null : "off" }, true),
);
list.addEventListener("click", ({ target }) => {
  const link = target.closest("tr:not(.folder) a");
  if (!link || link !== (query.key && linkTo(query.key))) return;
  // The link to the open key may not change the route, but must still read the key again.
  restart();
  reveal();
});
addEventListener("keydown", ({ key }) => key === "Escape" && query?.key && close());
document.addEventListener("visibilitychange", () => query?.isLive && restart());
addEventListener("hashchange", () => {
  if (route().tab !== "keys") [query, state] = [null, null];
});
