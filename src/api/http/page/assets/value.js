// Reads and renders the open key: its value or a comparison, and its versions.

import { undelete } from "./deleted.js";
import { diff } from "./diff.js";
import { FORMATS } from "./formats.js";
import { leaseLink } from "./leases.js";
import { linkHere } from "./route.js";
import { authorOf, create, decode, integer, quote, size, timeOf } from "./text.js";
import { choices, command, facts, note } from "./widgets.js";
import { Denied, NoToken, Rejected } from "./wire.js";

/**
 * Returns the key at the revision `at`, the key at the revision `compare`, and its latest deletion
 * if that can be undone. If the key or one of the revisions is unreadable,
 * returns the problem instead.
 */
export async function readValue(reader, { key, at, compare, isKeyReadable }) {
  if (!isKeyReadable) return { problem: "This client may not read this key." };
  const read = (revision) => reader.get("key", { key, revision });
  const current = await read();
  try {
    const [found, other] = await Promise.all([at ? read(at) : current, compare && read(compare)]);
    // The node also lists the versions after the revision that was read.
    const versions = current.versions.filter((it) => it.revision <= current.revision);
    return { current, found, other, versions, deletion: await readDeletion(versions[0], read) };
  } catch (error) {
    if (!isAboutRequest(error)) throw error;
    return { problem: `Cannot read the key: ${error.message}.` };
  }
}

const isAboutRequest = (error) =>
  error instanceof Rejected && !(error instanceof NoToken || error instanceof Denied);

async function readDeletion(newest, read) {
  if (newest?.bytes !== null) return null;
  try {
    const { row } = await read(newest.revision - 1);
    const { revision } = newest;
    return row && { first: row.key, last: row.key, revision, had_lease: row.lease !== null };
  } catch (error) {
    // The deleted value has been compacted.
    if (isAboutRequest(error)) return null;
    throw error;
  }
}

export function renderValue(value, query) {
  const toCurrent = linkHere("Show the current value", { revision: null, compare: null });
  if (value.problem)
    return [note(value.problem), ...(query.at || query.compare ? [note(toCurrent)] : [])];

  const { current, found, other, versions, deletion } = value;
  const version = versions.find((it) => it.revision <= found.revision);
  const isOld = found.row?.revision !== current.row?.revision || version !== versions[0];
  const parts = [describe(found, version)];
  if (isOld) parts.unshift(note("This is an earlier version. ", toCurrent));
  if (found.row || other) {
    const formats = choices("format", { text: "", JSON: "JSON", hex: "hex" });
    parts.push(create("nav", { class: "choices", "aria-label": "Format" }, ...formats));
    parts.push(...(other ? comparison(found, other, query) : content(found.row, query)));
  }
  if (deletion) parts.push(create("h4", {}, "To restore the deleted key"), undelete(deletion));
  return [...parts, ...history(value, version, query)];
}

const isTruncated = (row) => Boolean(row) && decode(row.value).length < row.bytes;
const shownSize = (row) => size(decode(row.value).length);
const formatted = (row, format) =>
  row ? FORMATS[format](decode(row.value), isTruncated(row)) : "";

function describe({ row, revision }, version) {
  const stamp = version && { Author: authorOf(version), Time: timeOf(version) };
  if (!row && !version) return note(`The key does not exist at revision ${integer(revision)}.`);
  if (!row) return facts({ Deleted: `at revision ${integer(version.revision)}`, ...stamp });
  const data = decode(row.value);
  const hasCrLf = data.some((byte, at) => byte === 0x0d && data[at + 1] === 0x0a);
  return facts({
    Size: size(row.bytes),
    Revision: integer(row.revision),
    Created: integer(row.create_revision),
    Version: integer(row.version),
    ...(row.lease && { Lease: leaseLink(row.lease) }),
    ...(hasCrLf && { "Line endings": "CRLF" }),
    ...stamp,
  });
}

function content(row, { format }) {
  const text = create("pre", { tabindex: 0, class: format }, formatted(row, format));
  if (!isTruncated(row)) return [text];
  return [text, note(`The first ${shownSize(row)} of ${size(row.bytes)}.`)];
}

function comparison(found, other, { key, format }) {
  const pair = [other, found].toSorted((a, b) => a.revision - b.revision);
  const [old, fresh] = pair.map((it) => it.row);
  const [from, to] = pair.map((it) => integer(it.row?.revision ?? it.revision));
  const title = create("h4", {}, `Changes from revision ${from} to ${to}`);
  const lines = diff(formatted(old, format), formatted(fresh, format));
  const changes = create("pre", { tabindex: 0, class: `diff ${format}` }, ...lines);

  const long = [old, fresh].find(isTruncated);
  if (!long) return [title, lines.length ? changes : note(withoutChanges(old, fresh))];
  const gets = pair.map((it) => `<(quicraft get --rev ${it.revision} -- ${quote(decode(key))})`);
  const rest = note(
    `Only the first ${shownSize(long)} were compared, and the values may differ after that. `,
    ...(decode(key).includes(0) ? [] : [command(`diff ${gets.join(" ")}`)]),
  );
  return [title, rest, ...(lines.length ? [changes] : [])];
}

/** Explains why two complete values have the same lines. */
function withoutChanges(old, fresh) {
  if (!old !== !fresh) return `The key was ${old ? "deleted" : "created"}, and its value is empty.`;
  if (old?.value === fresh?.value) return "The values are identical.";
  return "The values differ only in bytes that this format does not show. Compare them in hex.";
}

function history({ current, versions }, shown, { compare }) {
  const items = versions.map((version) => {
    const { revision } = version;
    const what = version.bytes === null ? "deleted" : size(version.bytes);
    const stamp = version.author ? [timeOf(version), authorOf(version)] : [];
    const text = [integer(revision), what, ...stamp].join(" · ");
    const [isShown, isCompared] = [version === shown, `${revision}` === compare];
    // The newest version links to the current value, which follows later changes.
    const to = { revision: version === versions[0] ? null : revision, compare: null };
    const toggle = { compare: isCompared ? null : revision };
    return create(
      "li",
      { "data-key": revision },
      linkHere(text, to, { "aria-current": isShown }),
      isShown ? "" : linkHere(`Compare with ${revision}`, toggle, { "aria-current": isCompared }),
    );
  });
  if (!items.length) return [];
  if (current.base_revision) {
    const text = "Compare with the value before these versions";
    items.push(create("li", {}, linkHere(text, { compare: current.base_revision })));
  }
  const rest = current.more ? [note("Older versions are not listed.")] : [];
  return [create("h4", {}, "Versions by revision"), create("ol", {}, ...items), ...rest];
}
