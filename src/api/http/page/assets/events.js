// Renders the members' events and logged warnings as sentences.

import { create, date, time, zonedClock } from "./text.js";
import { find } from "./widgets.js";

const CAUSES = {
  disk: "waiting for the disk",
  network: "waiting for the network",
  queue: "waiting behind other requests",
  cpu: "using or waiting for the CPU",
};

/** Converts an event, which may be a log line with fields after its message, to a sentence. */
export function sentence({ node, text }) {
  if (!text.startsWith(`${node}: `)) return `${text}.`;
  const [message, ...rest] = text.slice(node.length + 2).split(/ ([a-z_]+)=/);
  const pairs = rest.flatMap((name, at) => (at % 2 ? [] : [[name, rest[at + 1]]]));
  const { error, finding: _, ...fields } = Object.fromEntries(pairs);
  if (message.startsWith("slow ") && fields.took_ms) {
    const { took_ms: ms, client, cause, at, also } = fields;
    const what = `A ${message}${client ? ` by ${client}` : ""} took ${time(ms * 1000)} on ${node}`;
    const why = CAUSES[cause] ? `, mostly ${CAUSES[cause]}${at ? ` at ${at}` : ""}` : "";
    const others = also > 0 ? ` ${also} more ${also === "1" ? "was" : "were"} slow.` : "";
    return `${what}${why}.${others}`;
  }
  const details = Object.entries(fields).map(([name, it]) => `${name.replaceAll("_", " ")} ${it}`);
  const end = `${error ? `: ${error}` : ""}${details.length ? ` (${details.join(", ")})` : ""}`;
  return `${node} reports: ${message}${end}.`;
}

export function showEvents(events) {
  const list = find("events");
  for (const event of events) {
    const key = `${event.node} ${event.text}`;
    const isSame = ({ dataset }) =>
      dataset.key === key && Math.abs(dataset.at - event.at_ms) < SAME_MS;
    if (Array.from(list.children).some(isSame)) continue;
    const at = new Date(event.at_ms);
    const isToday = at.toDateString() === new Date().toDateString();
    const line = create(
      "li",
      event.is_warning ? { class: "warning" } : {},
      create("time", { datetime: at.toISOString() }, (isToday ? zonedClock : date)(event.at_ms)),
      create("span", { title: event.text }, sentence(event)),
    );
    Object.assign(line.dataset, { at: event.at_ms, key });
    const older = Array.from(list.children).find(
      (other) => Number(other.dataset.at) <= event.at_ms,
    );
    list.insertBefore(line, older ?? null);
    if (list.children.length > EVENTS_MAX) list.lastChild.remove();
  }
}

const EVENTS_MAX = 200;
/** Equal events this close in time are duplicates: timestamps vary slightly between responses. */
const SAME_MS = 1500;
