// The page's location: a tab and its parameters in the URL fragment, such as `#keys?key=app/a`.
// A browser never sends the fragment to a server.

import { create, escapeByte, utf8 } from "./text.js";

/** The current tab, and its parameters. */
export function route() {
  const [, tab, query] = /^#?([^?]*)\??(.*)$/s.exec(location.hash);
  return { ...Object.fromEntries(new URLSearchParams(query)), tab };
}

/** The fragment for a route. Empty parameters are omitted. */
function fragment({ tab, ...parameters }) {
  const given = Object.entries(parameters).filter(([, value]) => value != null && value !== "");
  const query = `${new URLSearchParams(given)}`.replaceAll("%2F", "/");
  return `#${tab}${query ? `?${query}` : ""}`;
}

/** Changes some parameters. With `replaces`, the browser's history gets no new entry. */
export function go(changes, replaces = false) {
  location[replaces ? "replace" : "assign"](fragment({ ...route(), ...changes }));
}

export const link = (text, to, attributes = {}) =>
  create("a", { href: fragment(to), ...attributes }, text);

/** A link that changes some parameters of the current route. */
export const linkHere = (text, changes, attributes) =>
  link(text, { ...route(), ...changes }, attributes);

/** Formats a key as a parameter, from which `bytes` in `text.js` restores it exactly. */
export function parameter(key) {
  const text = utf8(key)?.replace(/\\(?=x)|[\0-\x1f]/gi, escapeByte);
  return text ?? String.fromCharCode(...key).replace(/\\|[^ -~]/g, escapeByte);
}
