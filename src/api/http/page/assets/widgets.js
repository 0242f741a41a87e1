// The elements that several tabs share.

import { go, link, linkHere, parameter, route } from "./route.js";
import { SLASH, create, decode, integer, line } from "./text.js";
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

/**
 * Replaces the children, but keeps the nodes that have a counterpart among the new ones, to
 * preserve the focus, the selection and scroll positions. A kept element keeps its event listeners.
 */
export function replace(parent, children) {
  const old = Map.groupBy(parent.childNodes, identity);
  const wanted = children.map((child) => {
    const kept = old.get(identity(child))?.shift();
    if (kept instanceof Element && !kept.isEqualNode(child)) update(kept, child);
    return kept ?? child;
  });
  for (const unused of old.values()) unused.forEach((node) => node.remove());
  let next = parent.firstChild;
  for (const node of wanted) {
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** Nodes with the same identity are counterparts, in the order of their appearance. */
function identity(node) {
  const isNamedByText = ["#text", "A", "BUTTON"].includes(node.nodeName);
  return `${node.nodeName} ${isNamedByText ? node.textContent : (node.dataset.key ?? "")}`;
}

function update(element, model) {
  for (const name of element.getAttributeNames())
    if (!model.hasAttribute(name)) element.removeAttribute(name);
  for (const { name, value } of model.attributes)
    if (element.getAttribute(name) !== value) element.setAttribute(name, value);
  replace(element, Array.from(model.childNodes));
}

/** A table. `columns` maps each heading to a function that renders a row's cell. */
export function table(rows, columns, emptyText, idOf = () => undefined) {
  if (!rows.length) return note(emptyText);
  const all = Object.entries(columns);
  const heads = all.map(([name]) => create("th", { scope: "col" }, name));
  const cells = (row) =>
    all.map(([name, cell]) => create("td", { "data-name": name }, cell(row) ?? "–"));
  const body = rows.map((row) => create("tr", { "data-key": idOf(row) }, ...cells(row)));
  return create(
    "table",
    { class: "records" },
    create("thead", {}, create("tr", {}, ...heads)),
    create("tbody", {}, ...body),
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
    linkHere(text, { [name]: value }, { "aria-current": (now[name] ?? "") === value }),
  );
}

/**
 * Changes the route by `changesOf(text)` when the user pauses while typing in `input`. Returns a
 * function that shows the route's text in the input.
 */
export function bindInput(input, changesOf) {
  let timer = null;
  input.addEventListener("input", () => {
    const { tab } = route();
    clearTimeout(timer);
    timer = setTimeout(() => {
      timer = null;
      if (route().tab === tab) go(changesOf(input.value), true);
    }, TYPING_PAUSE_MS);
  });
  return (text = "") => {
    if (timer === null && input.value !== text) input.value = text;
  };
}

/** The empty prefix, and every part of `prefix` that ends with a slash. */
export function folders(prefix) {
  const ends = Array.from(prefix.keys(), (at) => at + 1).filter((end) => prefix[end - 1] === SLASH);
  return [0, ...ends].map((end) => prefix.subarray(0, end));
}

/** A link that opens a key. `from` is the route to keep, instead of the key's folder. */
export function keyLink(text, key, from = {}) {
  const prefix = parameter(folders(key).at(-1));
  return link(text, { tab: "keys", prefix, ...from, key: parameter(key) });
}

/** Links to the first of `count` keys. */
export function keyLinks(keys, count, from) {
  const links = keys.map(decode).map((key) => keyLink(code(line(key)), key, from));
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
  // The previous content may belong to another search or page.
  replace(parent, [note("Loading…")]);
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
const TYPING_PAUSE_MS = 150;
