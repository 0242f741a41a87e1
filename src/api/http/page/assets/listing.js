// Reads and renders the keys and folders with a prefix, or the keys that match a search.

import { linkHere, parameter } from "./route.js";
import { SLASH, create, decode, integer, line, size } from "./text.js";
import { note } from "./widgets.js";

/** The number of rows at first, and the number that each request for more rows adds. */
const ROWS_STEP = 100;
/** The most rows in a listing, and the most keys that a search examines. */
const KEYS_MAX = 10_000;
/** The most rows in one response of the node. */
const PAGE_ROWS = 1000;

/** Converts the route's parameter `rows` to the number of rows to list. */
export const rowLimit = (text) => Math.min(Math.max(parseInt(text) || 0, ROWS_STEP), KEYS_MAX);

/** Returns the rows, whether more follow, and the key at which a search has reached its limit. */
export async function readListing(reader, { spans, search, limit }) {
  const rows = [];
  const wanted = search.toLowerCase();
  const matches = (row) => line(decode(row.key)).toLowerCase().includes(wanted);
  // A folder can have keys in several spans.
  const isNew = (row) => !row.folder || row.folder !== rows.at(-1)?.folder;
  let [examined, last] = [0, null];
  for (const span of spans) {
    for (let from = span.from; from !== null;) {
      if (search && examined >= KEYS_MAX) return { rows, stoppedAt: last };
      const left = search ? KEYS_MAX - examined : limit + 1 - rows.length;
      const options = { from, limit: Math.min(left, PAGE_ROWS), delimiter: search ? null : "/" };
      const page = await reader.get("keys", { ...span, ...options });
      rows.push(...page.rows.filter(search ? matches : isNew));
      if (rows.length > limit) return { rows: rows.slice(0, limit), hasMore: true };
      examined += page.rows.length;
      last = page.rows.at(-1)?.key ?? last;
      from = page.next;
    }
  }
  return { rows };
}

export function renderListing(listing, query) {
  const heads = ["Key", "Value", "Size", "Revision"].map((name) =>
    create("th", { scope: "col" }, name),
  );
  const table = create(
    "table",
    { class: "keys" },
    create("thead", {}, create("tr", {}, ...heads)),
    create("tbody", {}, ...listing.rows.map((entry) => row(entry, query))),
  );
  return [table, ...footer(listing, query)];
}

function row(entry, { prefix, key: openKey }) {
  const name = entry.folder ?? entry.key;
  const key = decode(name);
  const text = line(key.subarray(prefix.lastIndexOf(SLASH) + 1)) || "(empty)";
  const cell = (content, attributes) => create("td", attributes, content);
  if (entry.folder) {
    const open = linkHere(text, { prefix: parameter(key), rows: null });
    const cells = [open, "", "", ""].map((it) => cell(it));
    return create("tr", { "data-key": name, class: "folder" }, ...cells);
  }
  const data = decode(entry.value);
  const isTruncated = data.length < entry.bytes;
  return create(
    "tr",
    { "data-key": name, "data-revision": entry.revision, "aria-current": name === openKey },
    cell(linkHere(text, { key: parameter(key), revision: null, compare: null })),
    cell(line(data, isTruncated) + (isTruncated ? " …" : ""), { class: "preview" }),
    cell(size(entry.bytes)),
    cell(integer(entry.revision)),
  );
}

function footer({ rows, hasMore, stoppedAt }, { prefix, search, limit }) {
  const first = `the first ${integer(KEYS_MAX)}`;
  if (stoppedAt) {
    const end = line(decode(stoppedAt));
    return [note(`Searched only ${first} keys, up to ${end}. Enter a prefix to search others.`)];
  }
  if (hasMore && limit === KEYS_MAX) return [note(`Only ${first} rows are listed.`)];
  if (hasMore) return [note(linkHere(`Next ${ROWS_STEP}`, { rows: limit + ROWS_STEP }))];
  if (rows.length) return [];
  if (search) return [note("No key contains this text.")];
  return [note(prefix.length ? "No keys have this prefix." : "There are no keys.")];
}
