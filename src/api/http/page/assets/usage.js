// Renders the load by client and prefix (`quicraft top`), and the space by prefix (`quicraft du`).

import { linkHere, parameter } from "./route.js";
import {
  bytes,
  count,
  create,
  decode,
  encode,
  integer,
  line,
  plain,
  setText,
  size,
} from "./text.js";
import { find, folders, pause, replace } from "./widgets.js";
import { Rejected, get } from "./wire.js";

const prefixText = (prefix) => (prefix ? line(decode(prefix)) : "(all keys)");
const clientText = ({ client, user }) => plain(user ? `${client} (user ${user})` : client);

/** Fills a table with the listed rows, the sum of the other rows, and the total. */
function fill(id, title, columns, { rows, other, total }, label) {
  const heads = [title, ...columns.map(([name]) => name)];
  const row = (name, values, attributes) =>
    create(
      "tr",
      attributes,
      create("td", { title: name.textContent ?? name }, name),
      ...columns.map(([, text]) => create("td", {}, text(values))),
    );
  const sums = [["(total)", total]];
  if (Object.values(other).some(Boolean)) sums.unshift(["(other)", other]);
  find(id).tHead.replaceChildren(
    create("tr", {}, ...heads.map((name) => create("th", { scope: "col" }, name))),
  );
  replace(find(id).tBodies[0], [
    ...rows.map((values) => row(label(values), values, {})),
    ...sums.map(([name, values]) => row(name, values, { class: "sum" })),
  ]);
}

const clear = (id) => find(id).tBodies[0].replaceChildren();

function showLoad({ interval_ms: ms, estimated, nodes, clients, prefixes }) {
  const rate = (value) => (value * 1000) / ms;
  const events = (value) => (rate(value) < 10 ? `${rate(value)}` : count(rate(value)));
  const columns = [
    ["Requests/s", (load) => events(load.requests)],
    ["Writes/s", (load) => events(load.writes)],
    ["In/s", (load) => size(rate(load.received_bytes))],
    ["Out/s", (load) => size(rate(load.sent_bytes))],
    ["Watches", (load) => integer(load.watches)],
  ];
  fill("load-clients", "Client", columns, clients, ({ name }) => clientText(name));
  fill("load-prefixes", "Prefix", columns, prefixes, ({ name }) => prefixText(name));
  const missing = nodes.filter(({ error }) => error);
  const notes = [
    `Load on ${nodes.length - missing.length} of ${nodes.length} nodes over ${ms / 1000} s`,
    ...(estimated ? ["Prefixes are estimated"] : []),
    ...missing.map(({ name, error }) => `${name} is not included: ${error}`),
  ];
  setText(find("load-note"), plain(`${notes.join(". ")}.`));
}

/** Measures the load continuously, but only while its table is visible. */
async function followLoad() {
  for (;;) {
    try {
      if (document.hidden || !find("load").checkVisibility()) await pause(RETRY_MS);
      else showLoad(await get("top"));
    } catch (error) {
      ["load-clients", "load-prefixes"].forEach(clear);
      setText(find("load-note"), `The load cannot be measured: ${error.message}.`);
      if (error instanceof Rejected) return;
      await pause(RETRY_MS);
    }
  }
}

/** The prefix whose space is shown, in base64url, and its measurement once that has succeeded. */
let space = null;

/** Measures the space. This reads every key with the prefix, so it is repeated only on request. */
async function measureSpace(prefix) {
  const wanted = { prefix };
  space = wanted;
  clear("space-prefixes");
  showPath(prefix);
  setText(find("space-note"), "Measuring…");
  const du = await get("du", { prefix }).catch((error) => error);
  if (space !== wanted) return;
  if (du instanceof Error)
    return setText(find("space-note"), `The space cannot be measured: ${du.message}.`);
  space.du = du;
  showSpace(space);
}

const spaceLink = (text, prefix) => linkHere(text, { space: parameter(decode(prefix)) });

function showPath(prefix) {
  const steps = new Set([...folders(decode(prefix)).map(encode), prefix]);
  const links = Array.from(steps, (it) => spaceLink(it ? prefixText(it) : "Whole store", it));
  replace(find("space-path"), prefix ? links : []);
}

function showSpace({ prefix, du }) {
  showPath(prefix);
  const all = (row) => row.counted_bytes;
  const columns = [
    ["Keys", (row) => integer(row.keys)],
    ["Size", (row) => size(row.bytes)],
    ["Old versions", (row) => integer(row.history_versions)],
    ["History", (row) => size(row.history_bytes)],
    ["Share", (row) => `${((all(row) * 100) / (all(du.prefixes.total) || 1)).toFixed(1)} %`],
  ];
  const label = ({ name, keys, history_versions: versions }) =>
    keys + versions > 1 && name !== prefix ? spaceLink(prefixText(name), name) : prefixText(name);
  fill("space-prefixes", "Prefix", columns, du.prefixes, label);
  const stale = du.may_be_stale ? ", which may be stale" : "";
  setText(find("space-note"), `At revision ${integer(du.revision)}${stale}.`);
}

/** Starts to measure the load, and shows the space of the prefix in the route. */
export function openUsage(route) {
  const prefix = encode(bytes(route.space ?? ""));
  if (!space) followLoad();
  if (space?.prefix === prefix && space.du) return showSpace(space);
  const hadFocus = find("space").contains(document.activeElement);
  measureSpace(prefix);
  if (hadFocus) (find("space-path").lastElementChild ?? find("space-refresh")).focus();
}

find("space-refresh").addEventListener("click", () => measureSpace(space.prefix));

const RETRY_MS = 2000;
