// Reads and renders the deleted keys, with their author and the command that restores them.

import { linkHere, route } from "./route.js";
import { authorOf, create, decode, integer, quote, timeOf } from "./text.js";
import { command, keyLinks, note, table } from "./widgets.js";

/** The command that restores the keys `first` to `last`, which `revision` has deleted. */
export function undelete({ first, last, revision, had_lease: hadLease }) {
  // The end is exclusive, and a command line cannot contain the zero byte that follows `last`.
  const [from, to] = [decode(first), Uint8Array.of(...decode(last), 0x20)];
  if (from.includes(0) || to.includes(0)) return "Undelete a prefix without the zero byte.";
  const flags = `--from=${quote(from)} --to=${quote(to)} --at ${revision - 1}`;
  const warning = hadLease ? [create("small", { class: "reason" }, LEASE_WARNING)] : [];
  return create("div", {}, command(`quicraft undelete ${flags}`), ...warning);
}

const LEASE_WARNING =
  "The command skips expired keys and the keys of locks. Warning: if you add --leased, " +
  "a key whose lease has expired is restored permanently, and can block its lock.";

/** Returns the newest deletions up to the revision `before`, and the `before` of the next page. */
export async function readDeleted(reader, { spans, before }) {
  // A response with deletions does not contain the current revision.
  await reader.get("keys", { ...spans[0], limit: 1 });
  for (let revision = before; ;) {
    const pages = [];
    for (const span of spans) pages.push(await reader.get("deleted", { ...span, revision }));
    // Only the revisions after `next` have been searched in all spans.
    const next = Math.max(...pages.map((page) => page.next ?? 0));
    const deletions = pages.flatMap((page) => page.deletions).filter((it) => it.revision > next);
    deletions.sort((a, b) => b.revision - a.revision);
    if (deletions.length || !next) return { deletions, next };
    revision = next;
  }
}

export function renderDeleted({ deletions, next }) {
  const now = { prefix: "", ...route(), compare: null };
  const columns = {
    Deleted: timeOf,
    Author: authorOf,
    Revision: (it) => integer(it.revision),
    Keys: (it) => keyLinks(it.keys, it.count, { ...now, revision: it.revision - it.is_restorable }),
    "To restore": (it) => (it.is_restorable ? undelete(it) : "Compacted: restore a backup."),
  };
  const older = next ? [note(linkHere("Older deletions", { before: next }))] : [];
  const emptyText = "The retained history has no deleted keys here.";
  return [table(deletions, columns, emptyText, (it) => `${it.revision} ${it.first}`), ...older];
}
