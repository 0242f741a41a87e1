// Renders the deleted keys, with their author and the command that restores them.

import { link, route } from "./route.js";
import { authorOf, decode, integer, quote, timeOf } from "./text.js";
import { command, find, keyLinks, note, replace, table } from "./widgets.js";
import { get } from "./wire.js";

/** The command that restores the keys `first` to `last`, which `revision` has deleted. */
export function undelete({ first, last, revision }) {
  // The end is exclusive, and a command line cannot contain the zero byte that follows `last`.
  const [from, to] = [decode(first), Uint8Array.of(...decode(last), 0x20)];
  if (from.includes(0) || to.includes(0)) return "Undelete a prefix without the zero byte.";
  const flags = `--from=${quote(from)} --to=${quote(to)} --at ${revision - 1}`;
  return command(`quicraft undelete ${flags}`);
}

/** Lists the newest deletions among the keys in `bounds`. */
export async function showDeleted(bounds, signal) {
  const now = { prefix: "", ...route(), revision: null, compare: null };
  const columns = {
    Deleted: timeOf,
    Author: authorOf,
    Revision: (it) => integer(it.revision),
    Keys: (it) => keyLinks(it.keys, it.count, { ...now, revision: it.revision - it.is_restorable }),
    "To restore": (it) => (it.is_restorable ? undelete(it) : "Compacted: restore a backup."),
  };
  const show = (...children) => signal.aborted || replace(find("deleted"), children);
  show(note("Searching the history…"));
  try {
    let [deletions, next] = [[], now.before];
    do ({ deletions, next } = await get("deleted", { ...bounds, revision: next }));
    while (next && !deletions.length && !signal.aborted);
    const older = next ? [note(link("Older deletions", { ...now, before: next }))] : [];
    show(table(deletions, columns, "The retained history has no deleted keys here."), ...older);
  } catch (error) {
    show(note(`Cannot search the history: ${error.message}.`));
  }
}
