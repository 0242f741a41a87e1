// Tests the tabs for clients, leases, backups and the audit log, and the accessibility of all tabs.

import assert from "node:assert/strict";
import { mkdtempSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { call, cluster, entry, follow, open, setUp, shoot, shows, tab, tools } from "./browser.mjs";
import { eventually } from "./cluster.mjs";

setUp();
const { run } = cluster;

test("the page lists connected clients", async (context) => {
  cluster.during(context, ["watch", "--prefix", "nothing"]);
  await shows(await open("#clients"), "#clients tbody tr", /client.*\d to n\d/);
});

test("a certificate with two days left is highlighted", async () => {
  run("cert", "client", "brief", "--days", "2");
  run("put", "seen", "1", "--name", "brief");
  const page = await open("#clients");
  await shows(page, '#grants [data-severity="warning"]', /^expires in 1 d 23 h/);
  await shoot(page, "clients");
});

test("a lock names its holder, and its waiters in order", async (context) => {
  for (const [count, name] of ["holder", "zoe", "ann"].entries()) {
    run("cert", "client", name);
    cluster.during(context, ["lock", "jobs/report", "--ttl", "1m", "--name", name]);
    await eventually(() => assert.equal(run("scan", "jobs/report/", "--count"), `${count + 1}`));
  }
  run("put", "jobs/report/note", "not a waiter", "--ttl", "1h");
  const page = await open("#leases");
  await shows(page, '#leases [data-name="Holder"]', "holder");
  await shows(page, '#leases [data-name="Waiting"]', /^zoe \(.+\) since .+ann \(.+\) since /);
  await shows(page, '#leases [data-name="Used by"]', "zoe");
  await shoot(page, "leases");
  await follow(page, "zoe");
  await shows(page, "#value dl", "Authorzoe");
});

test("a lease shows its exact TTL and its expiry time, and links to its keys", async () => {
  run("put", "session/<b>", "alive", "--ttl", "118m");
  const page = await open("#leases");
  const row = page.locator("#leases tr").filter({ hasText: "session/<b>" });
  const cell = (name) => row.locator(`[data-name="${name}"]`).textContent();
  assert.equal(await cell("TTL"), "1 h 58 min");
  assert.match(await cell("Expires in"), /^1 h 5\d min/);
  const leftMinutes = (Date.parse(await cell("Expires at")) - Date.now()) / 60_000;
  assert.ok(leftMinutes > 110 && leftMinutes <= 118, `${leftMinutes}`);
  await follow(page, "session/<b>");
  await shows(page, "#value pre", "alive");
  await page.locator("#value dd a").click();
  await shows(page, "#leases section:nth-child(2) tbody tr:first-child", "session/<b>");
});

test("durations are exact to the second", async () => {
  const page = await open();
  for (const [seconds, expected] of [
    [0, "0 s"],
    [59.6, "1 min"],
    [5400, "1 h 30 min"],
    [86_401, "1 d 1 s"],
  ])
    assert.equal(await call(page, "text.js", "duration", seconds * 1000), expected);
});

test("the backups tab follows the schedule", async () => {
  const page = await open("#backups");
  await shows(page, "#schedule", "Backups are not enabled");
  run("backup", "enable", mkdtempSync(join(cluster.directory, "backups-")));
  await shows(page, "#schedule", /Last backuprevision \d/);
  await shows(page, "#backups tr", "backup.take");
  await shoot(page, "backups");
});

test("the audit log is searched while the user types", async () => {
  run("cert", "client", "shop");
  run("client", "grant", "shop", "--read-prefix", "<b>/");
  assert.throws(() => run("get", "secret", "--name", "shop"));
  const page = await open("#clients");
  await shows(page, "#grants tr", /shop.*read <b>\/\*.*valid/);
  await tab(page, "Audit");
  await shows(page, "#audit tr", /client\.grant.*<b>/);
  await shows(page, "#audit tr", /\d\d:\d\d:\d\d [+-]\d\d:\d\d/);
  await shoot(page, "audit");
  await page.locator("#audit-search").pressSequentially("denied");
  await page.waitForURL(/search=denied/);
  await page.reload();
  await shows(page, "#audit tr", /shop.*denied/);
  assert.doesNotMatch(await page.locator("#audit").textContent(), /client\.grant/);
});

test("every tab passes axe and fits, in light mode, in dark mode and at phone width", async () => {
  const [old] = ["one", "two"].map((value) => run("put", "story", value, "--ttl", "1h"));
  const script = readFileSync(tools.resolve("axe-core/axe.min.js"), "utf8");
  const loaded = {
    Overview: "#settings span",
    Keys: ".diff ins",
    "Clients and grants": "#grants td",
    "Leases and locks": "#leases td",
    Backups: "#backups section",
    Audit: "#audit td",
  };
  for (const options of [
    { colorScheme: "light" },
    { colorScheme: "dark", viewport: { width: 360, height: 740 } },
  ]) {
    const page = await open("", { script, ...options });
    await page.locator("summary").click();
    for (const [index, [name, selector]] of Object.entries(loaded).entries()) {
      await tab(page, name);
      if (name === "Keys") {
        await entry(page, "story").click();
        await follow(page, `Compare with ${old}`);
      }
      await shows(page, selector, /./);
      const { violations } = await page.evaluate(() => globalThis.axe.run());
      const found = violations.flatMap(({ id, nodes }) => nodes.map((it) => `${id}: ${it.html}`));
      assert.deepEqual(found, [], `${name} ${options.colorScheme}`);
      assert.ok(await page.evaluate(() => document.body.scrollWidth <= innerWidth), name);
      if (options.viewport) await shoot(page, `narrow-${index}`, false);
    }
  }
});
