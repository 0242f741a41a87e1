// The elements that several tabs share.

import { link, parameter, route } from "./route.js";
import { create, decode, integer, line } from "./text.js";
import { Rejected } from "./wire.js";

export const find = (id) => document.getElementById(id);
export const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
export const note = (...text) => create("p", { class: "note" }, ...text);
export const code = (text) => create("code", {}, text);
export const command = (text) => create("span", { class: "command" }, code(text));
export const lines = (items) => create("ul", {}, ...items.map((it) => create("li", {}, it)));
export const marked = (severity, text) =>
  create("span", { class: "marked", "data-severity": severity }, text);
export const button = (text, click, attributes = {}) =>
  create("button", { type: "button", click, ...attributes }, text);
export const section = (title, ...children) =>
  create("section", {}, create("h2", {}, title), ...children);

/** Replaces the children only if they differ, to preserve the user's selection and focus. */
export function replace(parent, children) {
  const same =
    children.length === parent.children.length &&
    children.every((child, index) => child.isEqualNode(parent.children[index]));
  if (same) return;
  const focused = parent.contains(document.activeElement) && document.activeElement.textContent;
  parent.replaceChildren(...children);
  const controls = Array.from(parent.querySelectorAll("a, button"));
  controls.find((one) => one.textContent === focused)?.focus({ preventScroll: true });
}

/** A table. `columns` maps each heading to a function that renders a row's cell. */
export function table(rows, columns, emptyText) {
  if (!rows.length) return note(emptyText);
  const all = Object.entries(columns);
  const heads = all.map(([name]) => create("th", { scope: "col" }, name));
  const cells = (row) =>
    all.map(([name, cell]) => create("td", { "data-name": name }, cell(row) ?? "–"));
  return create(
    "table",
    { class: "records" },
    create("thead", {}, create("tr", {}, ...heads)),
    create("tbody", {}, ...rows.map((row) => create("tr", {}, ...cells(row)))),
  );
}

/** A list of named values. */
export function facts(all) {
  const one = ([name, text]) => create("div", {}, create("dt", {}, name), create("dd", {}, text));
  return create("dl", {}, ...Object.entries(all).map(one));
}

/** Links that set one parameter of the route. `options` maps each text to a value. */
export function choices(name, options) {
  const now = route();
  return Object.entries(options).map(([text, value]) =>
    link(text, { ...now, [name]: value }, { "aria-current": (now[name] ?? "") === value }),
  );
}

/** Links to the first of `count` keys. `from` is the route to keep, instead of a key's folder. */
export function keyLinks(keys, count, from = {}) {
  const links = keys.map(decode).map((key) => {
    const prefix = parameter(key.subarray(0, key.lastIndexOf(0x2f) + 1));
    return link(code(line(key)), { tab: "keys", prefix, ...from, key: parameter(key) });
  });
  const rest = count > keys.length ? [`and ${integer(count - keys.length)} more`] : [];
  return keys.length ? lines([...links, ...rest]) : null;
}

/** Formats a key range like `quicraft client list`. */
export function rangeText({ kind, from, to }) {
  const first = line(decode(from));
  if (kind === "range") return `[${first}, ${to ? line(decode(to)) : "end"})`;
  return kind === "prefix" ? `${first}*` : first;
}

/** Fills `parent` with the result of `render`, and refreshes it until `signal` aborts. */
export async function follow(parent, signal, render) {
  if (!parent.children.length) parent.append(note("Loading…"));
  for (let isFirst = true; !signal.aborted; isFirst = false) {
    const isSelected = !getSelection().isCollapsed && parent.contains(getSelection().anchorNode);
    if (isFirst || !(document.hidden || isSelected)) {
      const result = await render().catch((error) => error);
      if (signal.aborted) return;
      replace(parent, result instanceof Error ? [note(`No data: ${result.message}.`)] : result);
      if (result instanceof Rejected) return;
    }
    await pause(REFRESH_MS);
  }
}

const REFRESH_MS = 5000;
