// Tests the health summary and the Overview tab.

import assert from "node:assert/strict";
import { test } from "node:test";

import { call, cluster, follow, open, servingNode, setUp, shoot, shows } from "./browser.mjs";
import { eventually } from "./cluster.mjs";

setUp();
const { run } = cluster;

const HEALTHY = "Healthy: 3 of 3 nodes up";
const figure = (page, title) => page.locator("figure").filter({ hasText: title }).first();

/** Records the texts that the plots draw in `labels`. */
const RECORD_LABELS = `{
  globalThis.labels = new Set();
  const { fillText } = CanvasRenderingContext2D.prototype;
  CanvasRenderingContext2D.prototype.fillText = function (text, ...rest) {
    labels.add(text);
    fillText.call(this, text, ...rest);
  };
}`;

/** The share of a canvas's columns that contain the colour of a member. */
function colouredShare(canvas) {
  const { data, width } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
  const columns = new Set();
  for (let at = 0; at < data.length; at += 4) {
    const rgb = data.subarray(at, at + 3);
    if (data[at + 3] > 100 && Math.max(...rgb) - Math.min(...rgb) > 60)
      columns.add((at / 4) % width);
  }
  return columns.size / width;
}

test("the summary and the member table show a healthy cluster", async () => {
  const page = await open();
  await shows(page, "#sentence", HEALTHY);
  assert.equal(await page.locator("#members tbody tr").count(), 3);
  assert.equal(await page.locator("#members").getByText("leader", { exact: true }).count(), 1);
  assert.equal(new URL(page.url()).hash, "#overview", "the token is removed from the address bar");
  await shows(page, "#members tbody tr", /127.0.0.1:\d+\s127.0.0.1:\d+/);
  await page.locator("summary").press("Enter");
  await shows(page, "#settings pre", "http_listen = ");
});

test("the plots show data, and the page renders in dark mode and at phone width", async () => {
  const page = await open("", { script: RECORD_LABELS });
  const duration = process.env.UPDATE_GOLDENFILES ? "45s" : "3s";
  run("bench", "mixed", "--clients", "16", "--keys", "1000", "--duration", duration);
  for (const title of ["Writes", "fsync latency p99", "CPU", "Memory", "Leader"]) {
    const canvas = figure(page, title).locator("canvas");
    await eventually(async () => assert.ok(await canvas.evaluate(colouredShare), title));
  }
  assert.ok(await page.evaluate(() => [...labels].some((text) => /^\d\d:\d\d/.test(text))));
  await shoot(page, "light");
  if (process.env.UPDATE_GOLDENFILES) await page.screenshot({ path: README_PICTURE });
  await page.emulateMedia({ colorScheme: "dark" });
  await shoot(page, "dark");
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize({ width: 360, height: 740 });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360);
  await shoot(page, "narrow");
});

const README_PICTURE = "docs/pictures/status-page.png";

/**
 * A day with one sample per three minutes. The leader changes from n1 to n2 after 12 hours, and n3
 * is down from hour 6 to 9. The memory of each member grows by 100 MiB every 6 hours.
 */
function syntheticDay({ now_ms: now, series }) {
  const member = ({ id, ...columns }, index) => {
    const all = Array.from({ length: 480 }, (_, n) => n);
    const samples = all.filter((n) => index !== 2 || n < 120 || n >= 180);
    const leads = (n) => Number(index === Math.floor(n / 240));
    const wave = (n) => Math.round(500 + 400 * Math.sin(n / 40 + index));
    const valueOf = (name, n) => {
      if (name.endsWith("at_ms")) return now - (479 - n) * 180_000;
      if (name === "leads") return leads(n);
      if (name === "memory_bytes") return (100 * Math.floor(1 + n / 120) + 10 * index) * 2 ** 20;
      return name === "cpu_percent" ? Math.round(wave(n) / 10) : wave(n);
    };
    const column = (name) => [name, samples.map((n) => valueOf(name, n))];
    return { id, ...Object.fromEntries(Object.keys(columns).map(column)) };
  };
  return { now_ms: now, series: series.map(member), events: [] };
}

test("the plots show a day of history, with an outage and a change of leader", async () => {
  const page = await open("", { script: RECORD_LABELS });
  await follow(page, "24 h");
  await shows(page, "figure .values", /n1 .*MiB.*n2 .*MiB.*n3 .*MiB/);
  const json = syntheticDay(await call(page, "wire.js", "get", "day"));
  await page.route(/api\/v1\/day/, (route) => route.fulfill({ json }));
  await page.reload();
  await shows(page, "#plots-title", "Last 24 hours");

  const canvas = figure(page, "Memory").locator("canvas");
  await eventually(async () => assert.ok((await canvas.evaluate(colouredShare)) > 0.95));
  const times = await page.evaluate(() => [...labels].filter((it) => /^\d\d:00$/.test(it)));
  assert.ok(times.length >= 3, `${times}`);
  await shoot(page, "day");

  const { width } = await canvas.boundingBox();
  for (const [hour, memory, leader] of [
    [3, /^n1 100 MiBn2 110 MiBn3 120 MiB$/, /^n1 $/],
    [7.5, /^n1 200 MiBn2 210 MiB$/, /^n1 $/],
    [21, /^n1 400 MiBn2 410 MiBn3 420 MiB$/, /^n2 $/],
  ]) {
    await canvas.hover({ position: { x: (width * hour) / 24, y: 50 } });
    await shows(page, "figure .values", memory);
    assert.match(await page.locator(".leaders .values").textContent(), leader);
  }
});

test("the load and the space are shown by client and prefix, as text", async (context) => {
  const prefix = "<b>watched/";
  for (const key of ["a/1", "a/2", "b"]) run("put", `${prefix}${key}`, "x".repeat(100_000));
  cluster.during(context, ["watch", "--prefix", prefix]);
  const page = await open();
  const lastCell = (table, hasText) =>
    page.locator(`${table} tr`).filter({ hasText }).locator("td:last-child");
  await lastCell("#load-prefixes", prefix).filter({ hasText: "1" }).waitFor();
  await lastCell("#load-clients", "client")
    .filter({ hasText: /^[1-9]/ })
    .waitFor();
  await shows(page, "#load-note", "3 of 3 nodes");
  await page.getByRole("button", { name: "Refresh" }).click();
  await follow(page, prefix);

  await shows(page, "#space-path", prefix);
  await page.reload();
  const largest = page.locator("#space-prefixes tbody tr").first();
  await largest.filter({ hasText: `${prefix}a/` }).waitFor();
  assert.deepEqual((await largest.locator("td").allTextContents()).slice(1, 3), ["2", "195 KiB"]);
  assert.equal(await page.locator("#load b, #space b").count(), 0);
  await shoot(page, "usage");
  await follow(page, "Whole store");
  await page.locator("#space-prefixes").getByRole("link", { name: prefix, exact: true }).waitFor();
});

test("log lines become sentences", async () => {
  const page = await open();
  for (const [text, expected] of [
    [
      "n1: slow put took_ms=193.0 cause=disk at=n2 queue_ms=0.0 key=… client=app also=0",
      "A slow put by app took 193 ms on n1, mostly waiting for the disk at n2.",
    ],
    ["n1: a snapshot failed error=disk full", "n1 reports: a snapshot failed: disk full."],
    ["n1: n2 is down finding=voter_down", "n1 reports: n2 is down."],
  ])
    assert.equal(await call(page, "events.js", "sentence", { node: "n1", text }), expected);
});

test("the summary reports a killed node until it restarts", async () => {
  const page = await open();
  const serving = await servingNode(page);
  const other = ["n1", "n2", "n3"].find((name) => name !== serving);
  run("cluster", "kill", other);
  await shows(page, "#sentence", `1 of 3 voters is down (${other})`);
  await shows(page, "#members tr.silent", other);
  await shows(page, "#load-note", `${other} is not included`);
  await shoot(page, "down");
  run("cluster", "start", other);
  await shows(page, "#sentence", HEALTHY);
  await shows(page, "#events li", other);
});

test("no member is called up or the leader while the page's node is down", async () => {
  const page = await open();
  const serving = await servingNode(page);
  run("cluster", "kill", serving);
  await shows(page, "#sentence", "has not responded since");
  const cells = page.locator('#members :is([data-name="Role"], [data-name="State"])');
  assert.deepEqual(await cells.allTextContents(), Array(6).fill("unknown"));
  await shoot(page, "unreachable");
  run("cluster", "start", serving);
  await shows(page, "#sentence", "needs a new token");
  await page.goto(run("ui", "--endpoints", cluster.address(serving, "client_listen")), {
    waitUntil: "commit",
  });
  await shows(page, "#sentence", HEALTHY);
});
