// Renders the difference between two texts, line by line.

import { create } from "./text.js";

/** Returns one element per line, or none for equal texts. Lines far from a change are folded. */
export function diff(oldText, newText) {
  const all = edits(...[oldText, newText].map((text) => (text ? text.split("\n") : [])));
  const isShown = all.map((_, at) =>
    all.slice(Math.max(at - CONTEXT, 0), at + CONTEXT + 1).some(([tag]) => tag !== "span"),
  );
  if (!isShown.includes(true)) return [];
  return all.flatMap(([tag, text], at) => {
    if (isShown[at]) return [create(tag, {}, text)];
    return at === 0 || isShown[at - 1] ? [create("span", { class: "default" }, "…")] : [];
  });
}

/** Tags each line as `del`, `ins` or `span`, by the longest common subsequence. */
function edits(old, fresh) {
  const tagged = (tag, lines) => lines.map((text) => [tag, text]);
  const shorter = Math.min(old.length, fresh.length);
  let [head, tail] = [0, 0];
  while (head < shorter && old[head] === fresh[head]) head += 1;
  while (head + tail < shorter && old.at(-1 - tail) === fresh.at(-1 - tail)) tail += 1;
  const [a, b] = [old, fresh].map((lines) => lines.slice(head, lines.length - tail));
  const all = tagged("span", old.slice(0, head));
  let [i, j] = [0, 0];
  if (a.length * b.length <= CELLS_MAX) {
    const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
    for (let x = a.length - 1; x >= 0; x -= 1)
      for (let y = b.length - 1; y >= 0; y -= 1)
        common[x][y] =
          a[x] === b[y] ? common[x + 1][y + 1] + 1 : Math.max(common[x + 1][y], common[x][y + 1]);
    while (i < a.length && j < b.length) {
      if (a[i] === b[j]) {
        all.push(["span", a[i++]]);
        j += 1;
      } else all.push(common[i + 1][j] >= common[i][j + 1] ? ["del", a[i++]] : ["ins", b[j++]]);
    }
  }
  const end = tagged("span", old.slice(old.length - tail));
  return all.concat(tagged("del", a.slice(i)), tagged("ins", b.slice(j)), end);
}

const CONTEXT = 3;
/** Beyond this size, everything between the first and the last change is shown as replaced. */
const CELLS_MAX = 16_000_000;
