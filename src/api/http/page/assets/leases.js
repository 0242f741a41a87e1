// Renders the leases, and the locks and elections that depend on them.

import { link } from "./route.js";
import { ago, authorOf, decode, integer, line, timeOf } from "./text.js";
import { code, find, follow, keyLinks, note, section, table } from "./widgets.js";
import { get } from "./wire.js";

const LOCKS = {
  Name: (it) => code(line(decode(it.name))),
  Holder: (it) => (it.holder ? authorOf(it.requested) : "(too many keys to search)"),
  Value: ({ holder }) => (holder?.bytes ? line(decode(holder.value), true) : null),
  Requested: (it) => it.holder && timeOf(it.requested),
  "Fencing revision": ({ holder }) => holder && integer(holder.create_revision),
  Lease: ({ holder }) => holder && code(holder.lease),
  Waiting: (it) => it.holder && integer(it.waiters),
};
const LEASES = {
  Lease: (it) => code(it.id),
  TTL: (it) => ago(it.ttl_s * 1000),
  "Expires in": (it) => ago(it.left_ms),
  Keys: (it) => keyLinks(it.keys, it.count),
};

export function openLeases({ after }, _, signal) {
  follow(find("leases"), signal, async () => {
    const { leases, locks, next } = await get("leases", { after });
    const scope = after || next ? " of the leases on this page" : "";
    return [
      section(`Locks and elections${scope}`, table(locks, LOCKS, "No lock is held.")),
      section("Leases", table(leases, LEASES, "There are no leases.")),
      ...(next ? [note(link("Next page", { tab: "leases", after: next }))] : []),
    ];
  });
}
