// Renders the leases, and the locks and elections that depend on them.

import { link } from "./route.js";
import {
  SLASH,
  authorOf,
  create,
  date,
  decode,
  duration,
  encode,
  integer,
  line,
  timeOf,
} from "./text.js";
import { code, find, follow, keyLink, keyLinks, lines, note, section, table } from "./widgets.js";
import { get } from "./wire.js";

/** Links to the page of leases that starts with this one. */
export const leaseLink = (id) =>
  link(code(id), { tab: "leases", after: (BigInt(`0x${id}`) - 1n).toString(16) });

const LOCKS = {
  Name: (it) => code(line(decode(it.name))),
  Holder: (it) => (it.holder ? claimant(it.holder, it.requested) : "(too many keys to search)"),
  Value: ({ holder }) => (holder?.bytes ? line(decode(holder.value), true) : null),
  Requested: (it) => it.holder && timeOf(it.requested),
  "Fencing revision": ({ holder }) => holder && integer(holder.create_revision),
  Lease: ({ holder }) => holder && leaseLink(holder.lease),
  Waiting: (it) => it.holder && waiting(it),
};
const LEASES = {
  Lease: (it) => code(it.id),
  "Used by": (it) => it.stamp && authorOf(it.stamp),
  TTL: (it) => duration(it.ttl_s * 1000),
  "Expires in": (it) => duration(it.left_ms),
  "Expires at": (it) => date(it.expires_ms),
  Keys: (it) => keyLinks(it.keys, it.count),
};

/** Names the client that holds or waits for a lock, with a link to its key. */
const claimant = ({ key }, stamp) => keyLink(authorOf(stamp), decode(key));

function waiting({ waiters: count, queue }) {
  if (!count) return "none";
  const rest = count > queue.length ? [`and ${integer(count - queue.length)} more`] : [];
  const one = (it) => {
    // The value distinguishes the processes that share a certificate.
    const value = it.bytes ? ` (${line(decode(it.value), true)})` : "";
    return create("span", {}, claimant(it, it.stamp), `${value} since ${timeOf(it.stamp)}`);
  };
  return lines([...queue.map(one), ...rest]);
}

/** The stamps of the previous and of the current refresh, by lease and key. */
let [oldStamps, stamps] = [new Map(), new Map()];

/** The author and time of a key's version at `revision`, or else of its newest version. */
async function stampOf(lease, key, revision = Infinity) {
  const id = `${lease} ${key} ${revision}`;
  const read = async () => {
    const { versions } = await get("key", { key });
    return versions.find((it) => it.revision <= revision && it.bytes !== null) ?? {};
  };
  // The lease stays listed if its key cannot be read.
  const stamp = oldStamps.get(id) ?? (await read().catch(() => null));
  if (stamp) stamps.set(id, stamp);
  return stamp ?? {};
}

/** Whether a row is in a lock's queue; see `Queue::is_waiter_key`. */
function isWaiter({ key, lease, version }, prefix) {
  if (!lease) return false;
  const name = line(decode(key).subarray(prefix.length));
  const isResumed = version > 1 && /^[0-9a-f]{9,16}$/.test(name);
  return isResumed || name === BigInt.asIntN(64, BigInt(`0x${lease}`)).toString(16);
}

/** Returns the first waiters of a lock, in the order in which they will acquire it. */
async function queueOf({ name, holder, waiters }) {
  if (!waiters) return [];
  const prefix = [...decode(name), SLASH];
  const { rows, next } = await get("keys", { prefix: encode(prefix), delimiter: "/" });
  // A part of the keys does not determine the order.
  if (next) return [];
  const all = rows.filter((row) => row.key !== holder.key && isWaiter(row, prefix));
  const first = all.sort((a, b) => a.create_revision - b.create_revision).slice(0, WAITERS_MAX);
  for (const row of first) row.stamp = await stampOf(row.lease, row.key, row.create_revision);
  return first;
}

async function render(after) {
  const { leases, locks, next } = await get("leases", { after });
  for (const lease of leases) lease.expires_ms = Date.now() + lease.left_ms;

  [oldStamps, stamps] = [stamps, new Map()];
  const withKeys = leases.filter((it) => it.keys.length);
  const readStamp = async (it) => (it.stamp = await stampOf(it.id, it.keys[0]));
  const readQueue = async (it) => (it.queue = await queueOf(it));
  await Promise.all([...withKeys.map(readStamp), ...locks.map(readQueue)]);

  const scope = after || next ? " of the leases on this page" : "";
  const pages = [
    ...(after ? [note(link("First page", { tab: "leases" }))] : []),
    ...(next ? [note(link("Next page", { tab: "leases", after: next }))] : []),
  ];
  return [
    section(`Locks and elections${scope}`, table(locks, LOCKS, "No lock is held.")),
    section(
      "Leases",
      table(leases, LEASES, "There are no leases.", (it) => it.id),
    ),
    ...pages,
  ];
}

export function openLeases({ after }, _, signal) {
  follow(find("leases"), signal, () => render(after));
}

/** The most waiters that are named for one lock. */
const WAITERS_MAX = 10;
