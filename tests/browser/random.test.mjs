// Changes keys, restarts nodes and navigates at random, and compares the Keys tab with
// `quicraft scan` and `quicraft history` after each step. `SEED` and `STEPS` select another run.

import assert from "node:assert/strict";
import { test } from "node:test";

import {
  PHONE,
  WIDE,
  cluster,
  hasFocus,
  isInView,
  open,
  servingNode,
  setUp,
  shoot,
} from "./browser.mjs";
import { eventually } from "./cluster.mjs";
import { CHECK_ONE_REVISION, expectedPage, readPage } from "./expected.mjs";

setUp();
const { run } = cluster;

const SEED = Number(process.env.SEED ?? 1);
const STEPS = Number(process.env.STEPS ?? 66);

/** The last keys in `bulk/` are beyond the first 100 rows. */
const BULK = Array.from({ length: 120 }, (_, n) => `bulk/${100 + n}`);
const KEYS = ["a", "b", "app/a", "app/b", "app/db/a", "app/db/ü", "web/a", "bulk/100", "bulk/219"];
const FOLDERS = ["app/", "app/db/", "web/"];

/** A generator of integers below a bound (Mulberry32). */
function generator(seed) {
  return (bound) => {
    seed = (seed + 0x6d2b79f5) | 0;
    let bits = Math.imul(seed ^ (seed >>> 15), seed | 1);
    bits ^= bits + Math.imul(bits ^ (bits >>> 7), bits | 61);
    return ((bits ^ (bits >>> 14)) >>> 0) % bound;
  };
}

/** A user who works with the keys under `root`. Each public method without arguments is a step. */
class User {
  #writes = 0;

  constructor(page, { root, seed, usesKeyboard }) {
    Object.assign(this, { page, root, usesKeyboard, random: generator(seed) });
  }

  pick = (items) => items[this.random(items.length)];

  shuffled = (items) =>
    items
      .map((item) => [this.random(2 ** 30), item])
      .sort(([a], [b]) => a - b)
      .map(([, item]) => item);

  get route() {
    const query = new URL(this.page.url()).hash.split("?")[1];
    return Object.fromEntries(new URLSearchParams(query));
  }

  /** Prefers the open key, because its changes are the easiest to miss. */
  #key = () => (this.random(2) && this.route.key) || this.root + this.pick(KEYS);
  #value = () => `value-${(this.#writes += 1)}`;

  put() {
    run("put", this.#key(), this.#value());
  }

  putSeveral() {
    const keys = new Set([this.#key(), this.#key(), this.#key()]);
    const puts = Array.from(keys, (key) => `put ${key} ${this.#value()}\n`);
    cluster.feed("shell", puts.join("").repeat(2));
  }

  deleteKey() {
    cluster.feed("txn", `del ${this.#key()}\n`);
  }

  deleteFolder() {
    cluster.feed("txn", `del --prefix ${this.root}${this.pick(FOLDERS)}\n`);
  }

  restore() {
    const deletions = cluster.json("history", "--prefix", this.root).filter(isDeletion);
    if (!deletions.length) return;
    const at = `${this.pick(deletions).revision - 1}`;
    run("undelete", "--prefix", this.root, "--at", at, "--overwrite", "--yes");
  }

  /** The page must also show a change that happens while the node is down. */
  async restartNode() {
    const node = this.pick([await servingNode(this.page), this.pick(["n1", "n2", "n3"])]);
    run("cluster", "kill", node);
    this.put();
    run("cluster", "start", node);
    await cluster.healthy();
  }

  async openKey() {
    if (!(await this.#activateOneOf("#list tbody tr:not(.folder) a"))) return;
    await this.#checkOpened();
  }

  async openByAddress() {
    const key = this.root + this.pick(KEYS);
    if (key === this.route.key) return;
    const query = new URLSearchParams({ ...this.route, key });
    query.delete("revision");
    await this.page.evaluate((it) => location.assign(it), `#keys?${query}`);
    await this.#checkOpened();
  }

  openFolder = () => this.#activateOneOf("#list .folder a");
  openParent = () => this.#activateOneOf("#path a:not(:first-child, :last-child)");
  openVersion = () => this.#activateOneOf("#value li a:first-child");
  showMore = () => this.#activateOneOf('#list .note a[href*="rows="]');
  showCurrent = () => this.#activateOneOf("#views a:first-child");
  showDeleted = () => this.#activateOneOf("#views a:last-child");
  reload = () => this.page.reload();

  async close() {
    if (!this.route.key) return;
    if (this.usesKeyboard) await this.page.keyboard.press("Escape");
    else await this.page.getByRole("button", { name: "Close" }).click();
    await this.page.locator("#value").waitFor({ state: "hidden" });
  }

  async search() {
    if (this.route.view) return;
    const text = this.route.search ? "" : this.pick(["A", "db/", "ü", "/21", "bulk"]);
    const input = this.page.locator("#search");
    await (this.usesKeyboard ? this.#tabTo(input) : input.click());
    for (const key of ["ControlOrMeta+A", "Delete"]) await this.page.keyboard.press(key);
    await this.page.keyboard.type(text);
    await eventually(() => assert.equal(this.route.search ?? "", text));
  }

  async #checkOpened() {
    await eventually(async () => {
      assert.equal(await this.page.locator("#browser").getAttribute("aria-busy"), "false");
      assert.equal(await this.page.locator("#value-title").textContent(), this.route.key);
      assert.ok(await hasFocus(this.page.locator("#value")), "the value has the focus");
      assert.ok(await isInView(this.page.locator("#value h3")), "the value is in view");
    });
  }

  /** Follows one of the links that match, and returns whether there was one. */
  async #activateOneOf(selector) {
    const links = await this.page.locator(selector).all();
    if (!links.length) return false;
    const link = this.pick(links);
    const target = await link.evaluate((it) => it.href);
    if (this.usesKeyboard) {
      await this.#tabTo(link);
      await this.page.keyboard.press("Enter");
    } else await link.click();
    await this.page.waitForURL((url) => url.href === target);
    if (this.usesKeyboard)
      await eventually(async () => assert.equal(await this.page.locator(":focus").count(), 1));
    return true;
  }

  async #tabTo(control) {
    const isBeforeFocus = (it) =>
      document.activeElement.compareDocumentPosition(it) & Node.DOCUMENT_POSITION_PRECEDING;
    for (let presses = 0; !(await hasFocus(control)); presses += 1) {
      assert.ok(presses < 400, "the Tab key reaches the control");
      await this.page.keyboard.press((await control.evaluate(isBeforeFocus)) ? "Shift+Tab" : "Tab");
    }
  }
}

const isDeletion = (change) => change.kind === "del";

/** The steps of one round, which are taken in a random order. */
const ROUND = Object.entries({
  put: 4,
  putSeveral: 2,
  deleteKey: 3,
  deleteFolder: 1,
  restore: 2,
  restartNode: 1,
  openKey: 3,
  openByAddress: 2,
  openFolder: 3,
  openParent: 2,
  openVersion: 2,
  showMore: 1,
  showCurrent: 2,
  showDeleted: 1,
  reload: 1,
  close: 1,
  search: 2,
}).flatMap(([step, count]) => Array(count).fill(step));

const USERS = [
  { name: "wide", viewport: WIDE },
  { name: "phone", viewport: PHONE },
  { name: "keyboard", viewport: WIDE, usesKeyboard: true },
];

for (const [index, { name, viewport, usesKeyboard }] of USERS.entries()) {
  test(`the page always matches scan and history (${name}, SEED=${SEED})`, async (context) => {
    const root = `${name}/`;
    for (const keys of [BULK, KEYS])
      cluster.feed("txn", keys.map((key) => `put ${root}${key} initial\n`).join(""));
    const options = { link: await cluster.serve(context), viewport, script: CHECK_ONE_REVISION };
    const page = await open(`#keys?prefix=${root}`, options);
    const user = new User(page, { root, seed: SEED * USERS.length + index, usesKeyboard });

    async function compare() {
      const [rows, changes] = ["scan", "history"].map((it) => cluster.json(it, "--prefix", root));
      await eventually(async () => {
        const actual = await page.evaluate(readPage);
        assert.deepEqual(actual, expectedPage(user.route, rows, changes, actual));
      });
    }

    const steps = [];
    while (steps.length < STEPS) steps.push(...user.shuffled(ROUND));
    await compare();
    for (const [number, step] of steps.slice(0, STEPS).entries()) {
      try {
        await user[step]();
        await compare();
      } catch (error) {
        context.diagnostic(`at ${page.url()} after ${steps.slice(0, number + 1).join(", ")}`);
        await shoot(page, `random-${name}-failed`, false);
        throw error;
      }
      if (number % 16 === 15) await shoot(page, `random-${name}-${number + 1}`, false);
    }
  });
}
