// Tests the status page of a real cluster in a real browser; see README.md.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { request } from "node:http";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";

const { QUICRAFT, CHROMIUM, TOOLS } = process.env;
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
const TIMEOUT = { timeout: 30_000 };

const directory = mkdtempSync(join(tmpdir(), "quicraft-browser-"));
const run = (...args) => execFileSync(QUICRAFT, args, { cwd: directory, encoding: "utf8" }).trim();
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

/** Opens the page with a new UI token, using the link that `quicraft ui` prints. `tool` is an
    additional script to inject into the page. */
async function open(options, tool = "") {
  const link = run("ui");
  ({ origin } = new URL(link));
  const context = await browser.newContext(options);
  await context.route("**/*", (route) => {
    const { url } = { url: route.request().url() };
    if (url.startsWith(origin) || url.startsWith("data:")) return route.continue();
    errors.push(`requested ${url}`);
    return route.abort();
  });
  const opened = await context.newPage();
  opened.on("pageerror", (error) => errors.push(`${error}`));
  opened.on("console", (line) => line.type() === "error" && errors.push(line.text()));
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
  assert.equal(new URL(page.url()).hash, "", "the token is removed from the address bar");
});

test("requests without a valid token or with a foreign Host header are rejected", async () => {
  assert.equal(await code("/api/v1/status"), 401);
  assert.equal(await code("/api/v1/status", { Authorization: "Bearer qct_00" }), 401);
  assert.equal(await code("/", { Host: "evil.example" }), 421);
  assert.equal(await code("/"), 200);
});

test("keys written by other clients appear and update automatically", async () => {
  await page.locator("#live").check();
  run("put", "greeting", "hello");
  await row("greeting").filter({ hasText: "hello" }).waitFor(TIMEOUT);
  run("put", "greeting", "again");
  await row("greeting").filter({ hasText: "again" }).waitFor(TIMEOUT);
  assert.match(await row("greeting").getAttribute("class"), /changed/);
  run("del", "greeting");
  await page.locator("#list tr.removed").waitFor(TIMEOUT);
});

test("a key written with etcdctl appears", async (context) => {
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
  try {
    execFileSync("etcdctl", ["version"]);
  } catch {
    return context.skip("etcdctl is not installed");
  }
  execFileSync("etcdctl", ["--endpoints", endpoint, ...tls, "put", "from-etcdctl", "1"], {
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
  await row("story").filter({ hasText: "two" }).getByRole("button").focus();
  await page.keyboard.press("Enter");
  await page.locator("#value pre").filter({ hasText: "two" }).waitFor(TIMEOUT);
  await page.locator("#value ol button").last().focus();
  await page.keyboard.press("Enter");
  await page.locator("#value pre").filter({ hasText: "one" }).waitFor(TIMEOUT);
  await page.locator("#value dd").filter({ hasText: /^client$/ }).waitFor(TIMEOUT);
});

test("a large number in JSON keeps all its digits", async () => {
  run("put", "number", '{"id":12345678901234567890}');
  await row("number").getByRole("button").click();
  await page.locator("#value h3").filter({ hasText: "number" }).waitFor(TIMEOUT);
  await page.getByRole("button", { name: "JSON", exact: true }).click();
  await page.locator("#value pre").filter({ hasText: ": 12345678901234567890" }).waitFor(TIMEOUT);
});

test("the plots show data, and the page renders in dark mode and at phone width", async () => {
  const isDrawn = (canvas) => {
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    const colours = new Set();
    for (let at = 0; at < data.length; at += 4)
      if (data[at + 3] > 250) colours.add(data.slice(at, at + 3).join());
    return colours.size > 1;
  };
  run("bench", "mixed", "--clients", "16", "--keys", "1000", "--duration", "3s");
  for (const title of ["Writes", "fsync latency p99", "CPU", "Memory", "Leader"]) {
    const figure = page.locator("figure").filter({ hasText: title }).first();
    await figure.locator(".values span").first().waitFor(TIMEOUT);
    assert.ok(await figure.locator("canvas").evaluate(isDrawn), title);
  }
  await page.screenshot({ path: `${TOOLS}/light.png`, fullPage: true });
  if (process.env.UPDATE_GOLDENFILES) {
    const clip = { x: 0, y: 0, width: 1280, height: 720 };
    await page.screenshot({ path: "docs/pictures/status-page.png", fullPage: true, clip });
  }
  await page.emulateMedia({ colorScheme: "dark" });
  await page.screenshot({ path: `${TOOLS}/dark.png`, fullPage: true });
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize({ width: 360, height: 740 });
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  await page.screenshot({ path: `${TOOLS}/narrow.png`, fullPage: true });
  await page.setViewportSize({ width: 1280, height: 900 });
  assert.equal(width, 360);
});

test("the load and the space are shown by client and prefix, as text", async () => {
  const prefix = "<b>watched/";
  for (const key of ["a/1", "a/2", "b"]) run("put", `${prefix}${key}`, "x".repeat(100_000));
  const session = spawn(QUICRAFT, ["watch", "--prefix", prefix], { cwd: directory });
  const lastCell = (table, name) =>
    page.locator(`${table} tr`).filter({ hasText: name }).locator("td:last-child");
  await lastCell("#load-prefixes", prefix).filter({ hasText: "1" }).waitFor(TIMEOUT);
  await lastCell("#load-clients", "client").filter({ hasText: /^[1-9]/ }).waitFor(TIMEOUT);
  assert.match(await page.locator("#load-note").textContent(), /3 of 3 nodes/);
  await page.getByRole("button", { name: "Refresh" }).click();
  await page.locator("#space-prefixes").getByRole("button", { name: prefix }).click();
  const largest = page.locator("#space-prefixes tbody tr").first();
  await largest.filter({ hasText: `${prefix}a/` }).waitFor(TIMEOUT);
  assert.deepEqual((await largest.locator("td").allTextContents()).slice(1, 3), ["2", "195 KiB"]);
  assert.equal(await page.locator("#load b, #space b").count(), 0);
  await page.getByRole("button", { name: "Whole store" }).click();
  await largest.filter({ hasText: "hostile/" }).waitFor(TIMEOUT);
  await page.screenshot({ path: `${TOOLS}/usage.png`, fullPage: true });
  session.kill();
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

test("the page lists connected clients and the node's settings", async () => {
  const session = spawn(QUICRAFT, ["watch", "--prefix", "nothing"], { cwd: directory });
  const client = page.locator("#clients tbody tr").filter({ hasText: "client" });
  await client.filter({ hasText: /n\d 1/ }).waitFor(TIMEOUT);
  session.kill();
  await page.locator("summary").focus();
  await page.keyboard.press("Enter");
  await page.locator("#settings pre").filter({ hasText: "http_listen = " }).waitFor(TIMEOUT);
});

test("axe finds no violations in light mode, in dark mode or at phone width", async () => {
  const content = readFileSync(tools.resolve("axe-core/axe.min.js"), "utf8");
  for (const options of [
    { colorScheme: "light" },
    { colorScheme: "dark" },
    { colorScheme: "light", viewport: { width: 360, height: 740 } },
  ]) {
    const opened = await open(options, content);
    await opened.locator("#list tbody tr").filter({ hasText: "story" }).getByRole("button").click();
    await opened.locator("#value pre").waitFor(TIMEOUT);
    await opened.locator("summary").click();
    await opened.locator("#settings pre span").first().waitFor(TIMEOUT);
    const { violations } = await opened.evaluate(() => globalThis.axe.run());
    const found = violations.flatMap(({ id, nodes }) => nodes.map((it) => `${id}: ${it.html}`));
    assert.deepEqual(found, [], JSON.stringify(options));
    await opened.context().close();
  }
});

test("a confined client sees only the key browser, and only its own keys", async () => {
  run("cert", "client", "shop");
  run("client", "grant", "shop", "--prefix", "shop/");
  run("put", "shop/cart", "apples");
  // Not `open`, which would count the expected 403 responses as browser errors.
  const opened = await browser.newPage();
  await opened.goto(run("ui", "--name", "shop"));
  await opened.locator("#none").filter({ hasText: "permission denied" }).waitFor(TIMEOUT);
  await opened.locator("#prefix").fill("shop/");
  await opened.locator("#list tbody tr").filter({ hasText: "apples" }).waitFor(TIMEOUT);
  assert.equal(await opened.locator("#members-title").isVisible(), false);
  await opened.close();
});

test("the summary reports a killed node until it restarts", async () => {
  const [, serving] = /as seen by (\w+)/.exec(await page.locator("#origin").textContent());
  const other = ["n1", "n2", "n3"].find((name) => name !== serving);
  run("cluster", "kill", other);
  await says(`1 of 3 voters is down (${other})`);
  await page.locator("#members tr.silent").filter({ hasText: other }).waitFor(TIMEOUT);
  await page.locator("#load-note").getByText(`${other} is not included`).waitFor(TIMEOUT);
  await page.screenshot({ path: `${TOOLS}/down.png`, fullPage: true });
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
