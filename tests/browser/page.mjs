// Tests the status page of a real cluster in a real browser; see README.md.

import assert from "node:assert/strict";
import { execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { request } from "node:http";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";

const { QUICRAFT, CHROMIUM, ETCDCTL, TOOLS, ASSETS } = process.env;
const tools = createRequire(`${TOOLS}/`);
const { chromium } = tools("playwright-core");

const FLAGS = [
  "--no-sandbox",
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];
/** Long enough for a busy machine. */
const TIMEOUT = { timeout: 90_000 };

const directory = mkdtempSync(join(tmpdir(), "quicraft-browser-"));
function run(...args) {
  const timeout = ["put", "del"].includes(args[0]) ? ["--timeout", "60s"] : [];
  return execFileSync(QUICRAFT, [...args, ...timeout], { cwd: directory, encoding: "utf8" }).trim();
}
let [cluster, browser, page, origin] = [];
/** Browser errors, and requests to other origins. */
const errors = [];

before(async () => {
  cluster = spawn(QUICRAFT, ["cluster"], { cwd: directory, stdio: "ignore" });
  for (let tries = 0; ; tries += 1) {
    try {
      run("status", "--check");
      break;
    } catch (error) {
      if (tries > 60) throw error;
      await new Promise((resolve) => setTimeout(resolve, 500));
    }
  }
  browser = await chromium.launch({ executablePath: CHROMIUM, args: FLAGS });
  page = await open({ viewport: { width: 1280, height: 900 } });
});

after(async () => {
  await browser?.close();
  const exited = new Promise((resolve) => cluster.once("exit", resolve));
  cluster.kill("SIGTERM");
  await exited;
  rmSync(directory, { recursive: true, force: true });
});

/** Opens the page in a new browser profile, by default with a new UI token. `tool` is an
    additional script to inject into the page. */
async function open(options, tool = "", link = run("ui")) {
  const own = new URL(link).origin;
  origin ??= own;
  const context = await browser.newContext(options);
  context.setDefaultTimeout(TIMEOUT.timeout);
  await context.route("**/*", (route) => {
    const url = route.request().url();
    const file = /^\/(?:page\/(.+))?$/.exec(url.replace(own, ""));
    if (ASSETS && file) return route.fulfill({ path: join(ASSETS, file[1] ?? "page.html") });
    if (url.startsWith(own) || url.startsWith("data:")) return route.continue();
    errors.push(`requested ${url}`);
    return route.abort();
  });
  const opened = await context.newPage();
  opened.on("pageerror", (error) => errors.push(`${error}`));
  // A node responds with 503 during an election, and with 401 to a page without a token.
  const isError = (line) => line.type() === "error" && !/status of (401|503)/.test(line.text());
  opened.on("console", (line) => isError(line) && errors.push(line.text()));
  await opened.addInitScript(() =>
    addEventListener("securitypolicyviolation", (event) =>
      console.error(`violates ${event.violatedDirective}: ${event.blockedURI}`),
    ),
  );
  if (tool) await opened.addInitScript({ content: tool });
  await opened.goto(link);
  return opened;
}

const headline = () => page.locator("#sentence");
const says = (text) => headline().filter({ hasText: text }).waitFor(TIMEOUT);
const row = (name) => page.locator("#list tbody tr").filter({ hasText: name });
const TABS = ["Overview", "Keys", "Clients and grants", "Leases and locks", "Backups", "Audit"];
const shows = (selector, hasText, on = page) =>
  on.locator(selector).filter({ hasText }).first().waitFor(TIMEOUT);
const shoot = (name, on = page) => on.screenshot({ path: `${TOOLS}/${name}.png`, fullPage: true });

/** Opens a tab. The page switches only on the `hashchange` event that follows the click. */
async function tab(name, on = page) {
  await on.locator("#tabs").getByText(name).click();
  await shows('#tabs [aria-current="true"]', name, on);
}

/** Activates a control by keyboard. Unlike `click`, `press` would not wait until it is visible. */
const pressEnter = (control) => control.filter({ visible: true }).press("Enter");

/** Starts a command that runs until the end of a test. */
function during(context, args, cwd = directory) {
  const child = spawn(QUICRAFT, args, { cwd });
  context.after(() => child.kill());
  return child;
}

/** Returns the HTTP status code of a request that is sent without the browser. */
const code = (path, headers) =>
  new Promise((done, fail) =>
    request(`${origin}${path}`, { headers }, (response) => done(response.resume().statusCode))
      .on("error", fail)
      .end(),
  );

test("the summary and the member table show a healthy cluster", async () => {
  await says("Healthy: 3 of 3 nodes up");
  assert.equal(await page.locator("#members tbody tr").count(), 3);
  assert.equal(await page.locator("#members").getByText("leader", { exact: true }).count(), 1);
  assert.equal(new URL(page.url()).hash, "#overview", "the token is removed from the address bar");
  await shows("#members tbody tr", /127.0.0.1:\d+\s127.0.0.1:\d+/);
});

test("requests without a valid token or with a foreign Host header are rejected", async () => {
  assert.equal(await code("/api/v1/status"), 401);
  assert.equal(await code("/api/v1/status", { Authorization: "Bearer qct_00" }), 401);
  assert.equal(await code("/", { Host: "evil.example" }), 421);
  assert.equal(await code("/"), 200);
});

test("keys written by other clients appear and update automatically", async () => {
  await tab("Keys");
  await page.locator("#live").check();
  run("put", "greeting", "hello");
  await row("greeting").filter({ hasText: "hello" }).waitFor(TIMEOUT);
  run("put", "greeting", "again");
  await row("greeting").filter({ hasText: "again" }).waitFor(TIMEOUT);
  assert.match(await row("greeting").getAttribute("class"), /changed/);
  run("del", "greeting");
  await page.locator("#list tr.removed").waitFor(TIMEOUT);
});

test("a key written with etcdctl appears", async () => {
  const tls = [
    "--cacert",
    "certs/ca.crt",
    "--cert",
    "certs/client.crt",
    "--key",
    "certs/client.key",
  ];
  const { port } = new URL(origin);
  const endpoint = `https://127.0.0.1:${Number(port) - 7201 + 2379}`;
  execFileSync(ETCDCTL, ["--endpoints", endpoint, ...tls, "put", "from-etcdctl", "1"], {
    cwd: directory,
  });
  await row("from-etcdctl").waitFor(TIMEOUT);
});

test("keys and values are always rendered as text", async () => {
  const script = "<script>console.error('ran')<b>";
  const image = `"><img src=x onerror="console.error('ran')">`;
  for (const text of [script, image, "\u202egnp.exe"]) run("put", `hostile/${text}`, text);
  // Node.js cannot pass invalid UTF-8 as an argument, so send it through `quicraft shell`.
  const line = Buffer.from("put hostile/\xff\xc0 \xfe\x80\n", "latin1");
  execFileSync(QUICRAFT, ["shell"], { cwd: directory, input: line });
  writeFileSync(join(directory, "long"), Buffer.alloc(4 << 20, "<b>long</b> "));
  run("put", "hostile/long", "@long");
  await row("hostile").getByRole("button").click();
  await row("long").waitFor(TIMEOUT);
  const keys = await page.locator("#list tbody td:first-child").allTextContents();
  assert.deepEqual(
    keys.toSorted(),
    [image, script, "\\u{202e}gnp.exe", "\\xff\\xc0", "long"].toSorted(),
  );
  for (const key of keys) {
    await row(key).getByRole("button").click();
    await page.locator("#value h3").filter({ hasText: key }).waitFor(TIMEOUT);
    for (const form of ["JSON", "hex", "text"])
      await page.getByRole("button", { name: form, exact: true }).click();
  }
  assert.equal(await page.locator("#keys img, #keys b, #keys script").count(), 0);
  await row("long").getByRole("button").click();
  await page.getByText("The first 64 KiB of 4 MiB").waitFor(TIMEOUT);
});

test("older versions of a key can be read using only the keyboard", async () => {
  await page.getByRole("button", { name: "All keys" }).click();
  ["one", "two"].forEach((value) => run("put", "story", value));
  await pressEnter(row("story").filter({ hasText: "two" }).getByRole("button"));
  await page.locator("#value pre").filter({ hasText: "two" }).waitFor(TIMEOUT);
  await pressEnter(page.locator("#value li button:first-child").last());
  await page.locator("#value pre").filter({ hasText: "one" }).waitFor(TIMEOUT);
  await page
    .locator("#value dd")
    .filter({ hasText: /^client$/ })
    .waitFor(TIMEOUT);
});

test("a large number in JSON keeps all its digits", async () => {
  run("put", "number", '{"id":12345678901234567890}');
  await row("number").getByRole("button").click();
  await page.locator("#value h3").filter({ hasText: "number" }).waitFor(TIMEOUT);
  await page.getByRole("button", { name: "JSON", exact: true }).click();
  await page.locator("#value pre").filter({ hasText: ": 12345678901234567890" }).waitFor(TIMEOUT);
});

test("the revisions of a restored cluster are not truncated", async (context) => {
  const restored = await open({ viewport: { width: 1280, height: 900 } });
  context.after(() => restored.close());
  await restored.route("**/api/v1/keys?*", async (route) => {
    const json = await (await route.fetch()).json();
    for (const it of [json, ...json.rows]) it.revision = 1798504635877352;
    await route.fulfill({ json });
  });
  await tab("Keys", restored);
  const cell = restored.locator("#list td").filter({ hasText: "877,352" }).first();
  assert.ok(await cell.evaluate((it) => it.scrollWidth <= it.clientWidth));
});

test("the plots show data, and the page renders in dark mode and at phone width", async () => {
  const isDrawn = (canvas) => {
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    const colours = new Set();
    for (let at = 0; at < data.length; at += 4)
      if (data[at + 3] > 250) colours.add(data.slice(at, at + 3).join());
    return colours.size > 1;
  };
  await tab("Overview");
  const duration = process.env.UPDATE_GOLDENFILES ? "45s" : "3s";
  run("bench", "mixed", "--clients", "16", "--keys", "1000", "--duration", duration);
  for (const title of ["Writes", "fsync latency p99", "CPU", "Memory", "Leader"]) {
    const figure = page.locator("figure").filter({ hasText: title }).first();
    await figure.locator(".values span").first().waitFor(TIMEOUT);
    assert.ok(await figure.locator("canvas").evaluate(isDrawn), title);
  }
  await shoot("light");
  if (process.env.UPDATE_GOLDENFILES) {
    const clip = { x: 0, y: 0, width: 1280, height: 800 };
    await page.screenshot({ path: "docs/pictures/status-page.png", fullPage: true, clip });
  }
  await page.emulateMedia({ colorScheme: "dark" });
  await shoot("dark");
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize({ width: 360, height: 740 });
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  await shoot("narrow");
  await page.setViewportSize({ width: 1280, height: 900 });
  assert.equal(width, 360);
});

test("the load and the space are shown by client and prefix, as text", async (context) => {
  const prefix = "<b>watched/";
  for (const key of ["a/1", "a/2", "b"]) run("put", `${prefix}${key}`, "x".repeat(100_000));
  during(context, ["watch", "--prefix", prefix]);
  const lastCell = (table, name) =>
    page.locator(`${table} tr`).filter({ hasText: name }).locator("td:last-child");
  await lastCell("#load-prefixes", prefix).filter({ hasText: "1" }).waitFor(TIMEOUT);
  await lastCell("#load-clients", "client")
    .filter({ hasText: /^[1-9]/ })
    .waitFor(TIMEOUT);
  await shows("#load-note", "3 of 3 nodes");
  await page.getByRole("button", { name: "Refresh" }).click();
  await page.locator("#space-prefixes").getByRole("button", { name: prefix }).click();
  const largest = page.locator("#space-prefixes tbody tr").first();
  await largest.filter({ hasText: `${prefix}a/` }).waitFor(TIMEOUT);
  assert.deepEqual((await largest.locator("td").allTextContents()).slice(1, 3), ["2", "195 KiB"]);
  assert.equal(await page.locator("#load b, #space b").count(), 0);
  await page.getByRole("button", { name: "Whole store" }).click();
  // The size of the benchmark's history, and so the order, depends on the machine's speed.
  await shows("#space-prefixes tbody tr", "hostile/");
  await shoot("usage");
});

test("the plots have a time axis", async () => {
  const record = `{
    const { fillText } = CanvasRenderingContext2D.prototype;
    CanvasRenderingContext2D.prototype.fillText = function (text, ...rest) {
      (globalThis.labels ??= new Set()).add(text);
      fillText.call(this, text, ...rest);
    };
  }`;
  const opened = await open({}, record);
  const isTime = () => [...(globalThis.labels ?? [])].some((text) => /^\d\d:\d\d/.test(text));
  await opened.locator(".values span").first().waitFor(TIMEOUT);
  assert.ok(await opened.evaluate(isTime));
  await opened.context().close();
});

test("the page lists connected clients and the node's settings", async (context) => {
  during(context, ["watch", "--prefix", "nothing"]);
  await tab("Clients and grants");
  const client = page.locator("#clients tbody tr").filter({ hasText: "client" });
  await client.filter({ hasText: /\d to n\d/ }).waitFor(TIMEOUT);
  await tab("Overview");
  await pressEnter(page.locator("summary"));
  await page.locator("#settings pre").filter({ hasText: "http_listen = " }).waitFor(TIMEOUT);
});

test("the plots cover 24 hours, also after a reload", async () => {
  await page.getByRole("link", { name: "24 h" }).click();
  await page.reload();
  const day = await page.evaluate(async () => (await import("/page/wire.js")).get("day"));
  await shows("#plots-title", "Last 24 hours");
  await shows("figure .values", /n1 .*MiB.*n2 .*MiB.*n3 .*MiB/);
  // Repeat each member's first sample for a whole day.
  const times = Array.from({ length: 480 }, (_, n) => day.now_ms - (479 - n) * 180_000);
  for (const series of day.series)
    for (const name of Object.keys(series).filter((name) => name !== "id"))
      series[name] = name.endsWith("at_ms") ? times : times.map(() => series[name][0] ?? 0);
  await page.route(/api\/v1\/day/, (route) => route.fulfill({ json: day }));
  await page.reload();
  await page
    .locator("canvas")
    .last()
    .hover({ position: { x: 5, y: 50 } });
  await shows("figure .values", /n1 .*MiB/);
  await page.mouse.move(0, 0);
  await shoot("day");
});

test("log lines become sentences", async () => {
  const convert = async (text) => (await import("/page/events.js")).sentence({ node: "n1", text });
  for (const [text, expected] of [
    [
      "n1: slow put took_ms=193.0 cause=disk at=n2 queue_ms=0.0 key=… client=app also=0",
      "A slow put by app took 193 ms on n1, mostly waiting for the disk at n2.",
    ],
    ["n1: a snapshot failed error=disk full", "n1 reports: a snapshot failed: disk full."],
    ["n1: n2 is down finding=voter_down", "n1 reports: n2 is down."],
  ])
    assert.equal(await page.evaluate(convert, text), expected);
});

test("a link shows the same difference after a reload, and in another tab or browser", async () => {
  const key = "app/a&b #ü\\x41";
  const old = run("put", key, '{"replicas":3,"image":"shop:1.4","debug":true}');
  run("put", key, '{"replicas":5,"image":"shop:1.4","owner":"<b>ann</b>"}');
  await tab("Keys");
  await row("app/").getByRole("button").click();
  await row("a&b").getByRole("button").click();
  await page.getByRole("button", { name: `Compare with ${old}` }).click();
  await page.getByRole("button", { name: "JSON", exact: true }).click();
  const check = async (on) => {
    await shows(".diff span", "image", on);
    const texts = (tag) => on.locator(`.diff ${tag}`).allTextContents();
    assert.deepEqual(await texts("del"), ['  "replicas": 3,', '  "debug": true']);
    assert.deepEqual(await texts("ins"), ['  "replicas": 5,', '  "owner": "<b>ann</b>"']);
  };
  await page.reload();
  await check(page);
  await shoot("diff");
  const second = await page.context().newPage();
  await second.goto(page.url(), { waitUntil: "commit" });
  await check(second);
  await second.close();

  const link = run("ui");
  const other = await open({}, "", link.replace(/#.*/, new URL(page.url()).hash));
  await shows("#sentence", "needs a new token", other);
  assert.doesNotMatch(await other.locator("body").innerText(), /undefined/);
  await other.goto(link, { waitUntil: "commit" });
  await check(other);
  await other.context().close();
});

test("deleted keys have an author, and a command that restores only them", async () => {
  const odd = "old/it's  $(false) <b>";
  for (const key of ["old/a/1", "old/a/2", odd, `${odd}2`]) run("put", key, "value");
  run("del", "--prefix", "old/a/", "--yes");
  for (const key of [odd, `${odd}2`]) run("del", key);
  await tab("Keys");
  await page.getByRole("link", { name: "Deleted" }).click();
  await page.locator("#prefix").fill("old/");
  await shows("#path", "old");
  await shows("#deleted tr", /client.*old\/a\/1old\/a\/2/);
  // The unfiltered list has the same first rows.
  await page.locator("#deleted .command").nth(3).waitFor({ state: "detached" });
  await shoot("deleted");
  const commands = await page.locator("#deleted .command").allTextContents();
  await page.getByRole("link", { name: "old/a/1" }).click();
  await shows("#value pre", "value");
  await shows("#value .command", "undelete --from=old/a/1");
  for (const line of commands.slice(1))
    execFileSync("bash", ["-c", `"$QUICRAFT"${line.slice("quicraft".length)} --yes`], {
      cwd: directory,
    });
  const keys = run("scan", "--prefix", "old/").replaceAll("\tvalue", "").split("\n");
  assert.deepEqual(keys, ["old/a/1", "old/a/2", odd]);
});

test("older deletions continue on the next page", async () => {
  const lines = Array.from({ length: 70 }, (_, n) => `put paged/${n} x\ndel paged/${n}\n`);
  execFileSync(QUICRAFT, ["shell"], { cwd: directory, input: lines.join("") });
  await page.goto(`${origin}/#keys?view=deleted&prefix=paged/`);
  for (let next = 69; next >= 0;) {
    await shows("#deleted tbody tr:first-child a", new RegExp(`^paged/${next}$`));
    next -= await page.locator("#deleted tbody tr").count();
    if (next >= 0) await page.getByRole("link", { name: "Older deletions" }).click();
  }
});

test("a lock shows its holder and its waiters, and a lease links to its keys", async (context) => {
  run("put", "session/<b>", "alive", "--ttl", "1h");
  for (const _ of [1, 2]) during(context, ["lock", "jobs/report"]);
  await tab("Leases and locks");
  await shows('#leases [data-name="Waiting"]', "1");
  await shows("#leases tr", "jobs/reportclient");
  await shoot("leases");
  await page.getByRole("link", { name: "session/<b>" }).click();
  await shows("#value pre", "alive");
  await page.goBack();
  await shows("#leases tr", "1 h");
});

test("the backups tab follows the schedule", async () => {
  await tab("Backups");
  await shows("#schedule", "Backups are not enabled");
  run("backup", "enable", mkdtempSync(join(directory, "backups-")));
  await shows("#schedule", /Last backuprevision \d/);
  await shows("#backups tr", "backup.take");
  await shoot("backups");
});

test("a confined client is offered its own ranges, and nothing else", async () => {
  run("cert", "client", "shop");
  run("client", "grant", "shop", "--prefix", "shop/", "--read-prefix", "<b>/");
  run("client", "deny", "shop", "--prefix", "shop/m");
  for (const key of ["<b>/a", "shop/cart", "shop/margin", "shop/till"]) run("put", key, "apples");
  const opened = await open({}, "", run("ui", "--name", "shop"));
  await opened.getByRole("link", { name: "<b>/*" }).click();
  await shows("#list tr", "apples", opened);
  for (const [name, key] of Object.entries({ "[shop/, ": "cart", "[shop/n, ": "till" })) {
    await opened.getByRole("link", { name }).click();
    await opened.locator("#list").getByRole("button", { name: "shop/" }).click();
    await shows("#list tr", key, opened);
    assert.equal(await opened.locator("#list tbody tr").count(), 1);
  }
  await shoot("confined", opened);
  await opened.locator("#prefix").fill("story");
  await shows("#keys", "may not read", opened);
  await tab("Leases and locks", opened);
  await shows("#leases", "There are no leases", opened);
  await tab("Backups", opened);
  await shows("#withheld", "withheld", opened);
  await opened.context().close();
});

test("only an administrator sees the grants and the audit log", async () => {
  spawnSync(QUICRAFT, ["get", "story", "--name", "shop"], { cwd: directory });
  await tab("Clients and grants");
  await shows("#grants tr", /shop.*read <b>\/\*.*valid/);
  await shoot("clients");
  await tab("Audit");
  await shows("#audit tr", /client\.grant.*<b>/);
  await shows("#audit tr", /\d\d:\d\d:\d\d [+-]\d\d:\d\d/);
  await shoot("audit");
  await page.locator("#audit-search").fill("denied");
  await page.keyboard.press("Enter");
  await page.reload();
  await shows("#audit tr", /shop.*denied/);
  assert.doesNotMatch(await page.locator("#audit").textContent(), /client\.grant/);

  run("cert", "client", "writer");
  const { link, url, token } = JSON.parse(run("ui", "--name", "writer", "-o", "json"));
  const headers = { Authorization: `Bearer ${token}` };
  for (const path of ["clients", "audit"])
    assert.equal((await fetch(`${url}/api/v1/${path}`, { headers })).status, 403);
  const opened = await open({}, "", link);
  await tab("Audit", opened);
  await shows("#withheld", "only to administrators", opened);
  await opened.context().close();
});

test("every tab passes axe and fits, in light mode, in dark mode and at phone width", async () => {
  const content = readFileSync(tools.resolve("axe-core/axe.min.js"), "utf8");
  const loaded = ["#settings span", ".diff ins", "#grants td", "#leases td", "#backups td"];
  for (const options of [
    { colorScheme: "light" },
    { colorScheme: "dark", viewport: { width: 360, height: 740 } },
  ]) {
    const opened = await open(options, content);
    await opened.locator("summary").click();
    for (const [index, name] of TABS.entries()) {
      await tab(name, opened);
      if (name === "Keys")
        for (const text of ["story", "Compare with"])
          await opened.getByRole("button", { name: text }).click();
      await shows(loaded[index] ?? "#audit td", /./, opened);
      const { violations } = await opened.evaluate(() => globalThis.axe.run());
      const found = violations.flatMap(({ id, nodes }) => nodes.map((it) => `${id}: ${it.html}`));
      assert.deepEqual(found, [], `${name} ${options.colorScheme}`);
      assert.ok(await opened.evaluate(() => document.body.scrollWidth <= innerWidth), name);
      if (options.viewport) await opened.screenshot({ path: `${TOOLS}/narrow-${index}.png` });
    }
    await opened.context().close();
  }
});

test("a value from before a compaction can be compared", async () => {
  run("compact", run("put", "greeting", "later"));
  run("put", "story", "three");
  await page.goto(`${origin}/#keys?key=story`);
  await page.getByRole("button", { name: "Compare with the value before" }).click();
  await shows(".diff del", "two");
});

test("with etcd's flags, each etcd user sees what it may read", async (context) => {
  const [url, peer] = ["http://127.0.0.1:23790", "http://127.0.0.1:23800"];
  const urls = [`--listen-client-urls=${url}`, `--advertise-client-urls=${url}`];
  const peers = [`--listen-peer-urls=${peer}`, `--initial-advertise-peer-urls=${peer}`];
  // The command line would prefer the certificates in the test directory.
  const cwd = mkdtempSync(join(directory, "etcd-"));
  during(context, ["etcd", ...urls, ...peers, `--initial-cluster=default=${peer}`], cwd);
  const post = (path, body) =>
    fetch(`${url}/v3/${path}`, { method: "POST", body: JSON.stringify(body) }).catch(() => ({}));
  for (let tries = 0; !(await post("kv/put", { key: btoa("motd"), value: btoa("hi") })).ok;) {
    assert.ok(tries++ < 120, "the node has not started");
    await new Promise((resolve) => setTimeout(resolve, 250));
  }
  for (const name of ["root", "ann"]) {
    await post("auth/user/add", { name, password: "secret" });
    await post("auth/role/add", { name });
    await post("auth/user/grant", { user: name, role: name });
  }
  await post("auth/role/grant", { name: "ann", perm: { key: btoa("motd") } });
  assert.ok((await post("auth/enable", {})).ok);
  const everyone = { Keys: "motdhi", "Leases and locks": "There are no leases" };
  for (const [user, expected] of Object.entries({
    root: {
      Overview: "leader",
      Clients: "read motd",
      Backups: "not enabled",
      Audit: "auth.enable",
    },
    ann: { Overview: "withheld", Audit: "only to administrators" },
  })) {
    const proxy = during(context, ["ui", "--endpoints", url, "--user", `${user}:secret`], cwd);
    const [link] = await once(proxy.stdout, "data", { signal: AbortSignal.timeout(30_000) });
    const opened = await open({}, "", `${link}`.trim());
    for (const [name, text] of Object.entries({ ...everyone, ...expected })) {
      await tab(name, opened);
      await shows("[data-tab]:visible, #withheld:visible", text, opened);
    }
    await opened.context().close();
  }
});

test("the summary reports a killed node until it restarts", async () => {
  await tab("Overview");
  const [, serving] = /as seen by (\w+)/.exec(await page.locator("#origin").textContent());
  const other = ["n1", "n2", "n3"].find((name) => name !== serving);
  run("cluster", "kill", other);
  await says(`1 of 3 voters is down (${other})`);
  await page.locator("#members tr.silent").filter({ hasText: other }).waitFor(TIMEOUT);
  await page.locator("#load-note").getByText(`${other} is not included`).waitFor(TIMEOUT);
  await shoot("down");
  run("cluster", "start", other);
  await says("Healthy: 3 of 3 nodes up");
  await page.locator("#events li").filter({ hasText: other }).first().waitFor(TIMEOUT);
});

test("the page keeps its last state when the node serving it is down", async () => {
  const [, serving] = /as seen by (\w+)/.exec(await page.locator("#origin").textContent());
  assert.deepEqual(errors, [], "the earlier tests caused no browser errors");
  run("cluster", "kill", serving);
  await says("has not responded since");
  assert.equal(await page.locator("#members tbody tr").count(), 3);
  run("cluster", "start", serving);
  await says("needs a new token");
  await page.goto(run("ui"), { waitUntil: "commit" });
  await says("Healthy: 3 of 3 nodes up");
});
