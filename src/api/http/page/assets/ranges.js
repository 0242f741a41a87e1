// The key ranges that a client may read. A *span* contains the query parameters `prefix`, `from`
// and `to`, which limit a request to the readable keys with a prefix.

import { linkHere, parameter } from "./route.js";
import { decode, encode } from "./text.js";
import { code, rangeText } from "./widgets.js";

function isBefore(key, other) {
  const at = key.findIndex((byte, index) => byte !== other[index]);
  return at < 0 ? key.length < other.length : key[at] < other[at];
}

const startsWith = (key, prefix) => prefix.every((byte, at) => key[at] === byte);

/** The spans of the keys with `prefix`, in key order. `ranges` is null if all keys are readable. */
export function spansOf(prefix, ranges) {
  const overlaps = ({ from, to }) =>
    !isBefore(prefix, decode(from).subarray(0, prefix.length)) &&
    (!to || isBefore(prefix, decode(to)));
  const readable = ranges?.filter(overlaps) ?? [{ from: "" }];
  return readable.map(({ from, to }) => ({ prefix: encode(prefix), from, to }));
}

export const spanOfKey = (key) => ({ from: encode(key), to: encode([...key, 0]) });

/** Whether a span or a range contains the key. */
export const contains = ({ prefix = "", from, to }, key) =>
  startsWith(key, decode(prefix)) &&
  !isBefore(key, decode(from)) &&
  (!to || isBefore(key, decode(to)));

/** Links to the longest prefix that the keys of a range share. */
export function rangeLink(range) {
  const [from, to] = [decode(range.from), decode(range.to ?? "")];
  const differs = range.kind === "range" ? from.findIndex((byte, at) => byte !== to[at]) : -1;
  const prefix = differs < 0 ? from : from.subarray(0, differs);
  return linkHere(code(rangeText(range)), { prefix: parameter(prefix), rows: null, before: null });
}
