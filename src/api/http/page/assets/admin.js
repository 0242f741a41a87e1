// Renders the tabs for clients and grants, backups, and the audit log.

import { date, duration, encode, integer, plain, quote, size } from "./text.js";
import {
  bindInput,
  code,
  command,
  facts,
  find,
  follow,
  lines,
  marked,
  note,
  rangeText,
  replace,
  section,
  table,
} from "./widgets.js";
import { get } from "./wire.js";

function permissions(all) {
  if (!all?.length) return all ? "no keys" : "all keys";
  return lines(all.map(({ access, keys }) => code(`${access} ${rangeText(keys)}`)));
}

const SEVERITIES = { valid: "good", renewed: "good", ok: "good", expiring: "warning" };
/** A valid certificate is highlighted during its last two weeks. */
const EXPIRY_WARNING_MS = 14 * 86_400_000;

function certificateState({ state, expires_ms: expires }) {
  const left = expires - Date.now();
  if (state === "valid" && left > 0 && left < EXPIRY_WARNING_MS)
    return marked("warning", `expires in ${duration(left)}`);
  return marked(SEVERITIES[state] ?? "bad", state);
}

const CLIENTS = {
  Client: (it) => plain(it.name),
  Role: (it) => (it.role === "admin" && it.permissions ? "confined-admin" : it.role),
  Permissions: (it) =>
    it.etcd_permissions
      ? lines(["all keys; on the etcd port:", permissions(it.etcd_permissions)])
      : permissions(["revoked", "untrusted"].includes(it.state) ? [] : it.permissions),
  State: certificateState,
  Expires: (it) => date(it.expires_ms),
  "Last seen": (it) => (it.last_seen_ms ? date(it.last_seen_ms) : "never"),
  From: (it) => it.address,
};
const USERS = {
  User: (it) => plain(it.name),
  Roles: (it) => plain(it.roles.join(", ")),
  Permissions: (it) => permissions(it.permissions),
};
const TOKENS = {
  ID: (it) => code(it.id),
  Name: (it) => it.name,
  Role: (it) => it.role ?? "node",
  "Created by": (it) => it.creator?.name,
  Expires: (it) => date(it.until_ms),
};

export function openClients(_, access, signal) {
  follow(find("grants"), signal, async () => {
    if (!access.manage) return [note("Certificates and grants are shown only to administrators.")];
    const { clients, users, tokens } = await get("clients");
    return [
      section("Certificates", table(clients, CLIENTS, "No client has presented a certificate.")),
      ...(users.length ? [section("etcd users", table(users, USERS))] : []),
      ...(tokens.length ? [section("Unused join tokens", table(tokens, TOKENS))] : []),
    ];
  });
}

/** Renders the connected clients, with their connections per member. */
export function showConnections({ clients, nodes }) {
  const names = new Map(nodes.map(({ id, name }) => [id, name]));
  const columns = {
    Client: (it) => it.name,
    Role: (it) => it.role,
    Connections: (it) =>
      it.connections.map(([id, count]) => `${integer(count)} to ${names.get(id)}`).join(", "),
  };
  const list = table(clients, columns, "No clients are connected.");
  replace(find("clients"), [section("Connected now", list)]);
}

const RECORDS = {
  Time: (it) => date(it.time_ms),
  Client: ({ actor: { client, user, port } }) =>
    plain([...new Set([client, user])].filter(Boolean).join(" as ")) || (port ? null : "(node)"),
  From: ({ actor }) => actor.address && `${actor.address} (${actor.port})`,
  Node: (it) => it.node,
  Action: (it) => code(it.action),
  Target: (it) => plain(it.target) || null,
  Result: ({ result, error }) =>
    marked(SEVERITIES[result] ?? "bad", plain(error ? `${result}: ${error}` : result)),
};

async function records(query) {
  const { records: found, total } = await get("audit", query);
  const rest = note(`The newest ${found.length} of ${integer(total)} records.`);
  return [table(found, RECORDS, "No records match."), ...(total > found.length ? [rest] : [])];
}

export function openAudit({ search = "" }, _, signal) {
  showSearch(search);
  const query = { search: encode(new TextEncoder().encode(search)) };
  follow(find("audit"), signal, () => records(query));
}

const showSearch = bindInput(find("audit-search"), (search) => ({ search }));

export function openBackups(_, access, signal) {
  const render = async () => [section("Activity", ...(await records({ action: "backup." })))];
  if (access.manage) follow(find("backups"), signal, render);
}

/** Renders the state of the scheduled backups. */
export function showSchedule({ backup }) {
  const parent = find("schedule");
  if (!getSelection().isCollapsed && parent.contains(getSelection().anchorNode)) return;
  const target = backup ? quote(new TextEncoder().encode(backup.target)) : "TARGET";
  if (!backup || backup.suspended) {
    const state = backup ? "suspended, because this cluster was restored" : "not enabled";
    const advice = note(`Backups are ${state}. `, command(`quicraft backup enable ${target}`));
    return replace(parent, [section("Schedule", advice)]);
  }
  const { last_backup: last, retention: kept, archived_index: index, running, errors } = backup;
  const all = {
    Target: code(plain(backup.target)),
    "Full backups": `every ${duration(backup.interval_s * 1000)}`,
    Retention: `${kept.hourly} hourly, ${kept.daily} daily and ${kept.monthly} monthly`,
    Uploader: backup.uploader ?? marked("warning", "none"),
    "Last backup": last
      ? `revision ${integer(last.revision)} at ${date(last.taken_ms)} (${size(last.bytes)})`
      : marked("warning", "none"),
    Archive: index
      ? `through entry ${integer(index)}, lag ${duration(backup.archive_lag_ms)}`
      : "not started",
  };
  if (backup.gap) all.Archive = marked("bad", "has a gap until the next full backup succeeds");
  if (running) all.Running = `${size(running.uploaded_bytes)} of ${size(running.bytes)} uploaded`;
  if (errors.length) all.Errors = lines(errors.map((error) => marked("bad", plain(error))));
  all["To verify"] = command("quicraft backup verify");
  all["To restore"] = command("quicraft manual restore.md");
  replace(parent, [section("Schedule", facts(all))]);
}
