// Starts Chromium and a cluster for the tests of one file, and helps to operate the page.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { join } from "node:path";
import { after, afterEach, before } from "node:test";

import { Cluster, TIMEOUT_MS } from "./cluster.mjs";

const { CHROMIUM, TOOLS, ASSETS } = process.env;
export const tools = createRequire(`${TOOLS}/`);

export const WIDE = { width: 1280, height: 800 };
export const PHONE = { width: 390, height: 740 };

const FLAGS = [
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];
/** The responses and connection failures that the page expects, but that Chromium logs. */
const EXPECTED = /status of (401|410|503)|net::ERR_(CONNECTION|INCOMPLETE|EMPTY|FAILED)/;

export const cluster = new Cluster();
let browser;
/** Browser errors, and requests to other origins. */
const errors = [];

/** Registers the hooks of a test file. `args` are the arguments of `quicraft cluster`. */
export function setUp(...args) {
  before(async () => {
    await cluster.start(...args);
    const { chromium } = tools("playwright-core");
    browser = await chromium.launch({ executablePath: CHROMIUM, args: FLAGS });
  });
  afterEach(async () => {
    for (const context of browser.contexts()) await context.close();
    assert.deepEqual(errors.splice(0), []);
  });
  after(async () => {
    await browser?.close();
    await cluster.stop();
  });
}

/**
 * Opens the page at `fragment` in a new browser profile, which lasts until the end of the test.
 * `link` defaults to one with a new UI token, `script` is injected into the page, and the other
 * options configure the profile.
 */
export async function open(fragment = "", { link = cluster.run("ui"), script, ...options } = {}) {
  const { origin } = new URL(link);
  const context = await browser.newContext({ viewport: WIDE, ...options });
  context.setDefaultTimeout(TIMEOUT_MS);
  await context.route("**/*", (route) => {
    const url = route.request().url();
    const file = /^\/(?:page\/(.+))?$/.exec(url.replace(origin, ""));
    if (ASSETS && file) return serveAsset(route, file[1]);
    if (url.startsWith(origin) || url.startsWith("data:")) return route.continue();
    errors.push(`requested ${url}`);
    return route.abort();
  });
  const page = await context.newPage();
  page.on("pageerror", (error) => errors.push(`${error.stack}`));
  const isError = (line) => line.type() === "error" && !EXPECTED.test(line.text());
  page.on("console", (line) => isError(line) && errors.push(line.text()));
  await page.addInitScript(() =>
    addEventListener("securitypolicyviolation", (event) =>
      console.error(`violates ${event.violatedDirective}: ${event.blockedURI}`),
    ),
  );
  if (script) await page.addInitScript({ content: script });
  await page.goto(link);
  if (fragment) await visit(page, fragment);
  return page;
}

/** Serves a file from `ASSETS`. The document keeps the node's content security policy. */
async function serveAsset(route, name) {
  if (name) return route.fulfill({ path: join(ASSETS, name) });
  const policy = (await route.fetch()).headers()["content-security-policy"];
  const headers = { "content-security-policy": policy };
  return route.fulfill({ path: join(ASSETS, "page.html"), headers });
}

export const visit = (page, fragment) => page.evaluate((it) => location.assign(it), fragment);

/** Waits for an element with a text. */
export const shows = (page, selector, hasText) =>
  page.locator(selector).filter({ hasText }).first().waitFor();

/** The link in the list of keys that has exactly this text. */
export const entry = (page, name) => page.locator("#list").getByRole("link", { name, exact: true });

export const follow = (page, name) => page.getByRole("link", { name, exact: true }).click();

/** Opens a tab. The page switches only on the `hashchange` event that follows the click. */
export async function tab(page, name) {
  await page.locator("#tabs").getByText(name).click();
  await shows(page, '#tabs [aria-current="true"]', name);
}

export const shoot = (page, name, fullPage = true) =>
  page.screenshot({ path: `${TOOLS}/${name}.png`, fullPage });

/** The name of the node that serves the page. */
export async function servingNode(page) {
  await shows(page, "#origin", "as seen by n");
  return /as seen by (\w+)/.exec(await page.locator("#origin").textContent())[1];
}

/** Whether an element is in the viewport, and no other element covers its centre. */
export const isInView = (locator) =>
  locator.evaluate((element) => {
    const { x, y, width, height } = element.getBoundingClientRect();
    return element.contains(document.elementFromPoint(x + width / 2, y + height / 2));
  });

export const hasFocus = (locator) => locator.evaluate((it) => it === document.activeElement);

/** Calls a function that one of the page's modules exports. */
export const call = (page, module, name, ...args) =>
  page.evaluate(
    async ([path, name, args]) => (await import(path))[name](...args),
    [`/page/${module}`, name, args],
  );
