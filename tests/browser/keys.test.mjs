// Tests how the Keys tab presents keys, values, comparisons and deletions.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import {
  PHONE,
  WIDE,
  cluster,
  entry,
  follow,
  hasFocus,
  isInView,
  open,
  setUp,
  shoot,
  shows,
  visit,
} from "./browser.mjs";
import { eventually } from "./cluster.mjs";

setUp("-n", "1");
const { run } = cluster;

const names = (page) => page.locator("#list tbody td:first-child").allTextContents();
const lists = (page, expected) =>
  eventually(async () => assert.deepEqual(await names(page), expected));

function putFile(key, content) {
  writeFileSync(join(cluster.directory, "value"), content);
  return run("put", key, "@value");
}

test("keys and values are always rendered as text", async () => {
  const script = "<script>console.error('ran')<b>";
  const image = `"><img src=x onerror="console.error('ran')">`;
  for (const text of [script, image, "\u202egnp.exe"]) run("put", `hostile/${text}`, text);
  // Node.js cannot pass invalid UTF-8 as an argument, so send it through `quicraft shell`.
  cluster.feed("shell", Buffer.from("put hostile/\xff\xc0 \xfe\x80\n", "latin1"));
  putFile("hostile/long", Buffer.alloc(4 << 20, "<b>long</b> "));
  const page = await open("#keys");
  await entry(page, "hostile/").click();
  const keys = [image, script, "long", "\\u{202e}gnp.exe", "\\xff\\xc0"];
  await lists(page, keys);
  for (const key of keys) {
    await entry(page, key).click();
    await shows(page, "#value h3", key);
    for (const format of ["JSON", "hex", "text"]) {
      await follow(page, format);
      await page.locator(`#value pre.${format}`).waitFor();
    }
  }
  assert.equal(await page.locator("#keys img, #keys b, #keys script").count(), 0);
  await entry(page, "long").click();
  await shows(page, "#value", "The first 64 KiB of 4 MiB");
});

test("line breaks and joiners are readable, and invisible characters are escaped", async () => {
  const joined = "می\u200cخواهم 👩🏽\u200d💻 ❤️\u200d🔥";
  run("put", "text/a", `one\r\ntwo\n${joined} ad\u200dmin\r.`);
  const page = await open("#keys?prefix=text/&key=text/a");
  const end = `${joined} ad\\u{200d}min\\r.`;
  assert.equal(await page.locator("#value pre").textContent(), `one\ntwo\n${end}`);
  assert.equal(await page.locator(".preview").textContent(), `one\\r\\ntwo\\n${end}`);
  await shows(page, "#value dl", "Line endingsCRLF");
});

test("the JSON format changes only whitespace", async () => {
  run("put", "json", '{"b":12345678901234567890, "2":[ ],"1":["a, \\"b\\": {",{}],"b":1.0}');
  const page = await open("#keys?key=json&format=JSON");
  assert.deepEqual((await page.locator("#value pre").textContent()).split("\n"), [
    "{",
    '  "b": 12345678901234567890,',
    '  "2": [],',
    '  "1": [',
    '    "a, \\"b\\": {",',
    "    {}",
    "  ],",
    '  "b": 1.0',
    "}",
  ]);
});

test("the hex dump fits on a phone", async () => {
  putFile("binary", Buffer.from(Array.from({ length: 64 }, (_, n) => n * 4)));
  const page = await open("#keys?key=binary&format=hex", { viewport: { ...PHONE, width: 360 } });
  const text = page.locator("#value pre");
  const [overflow, lines] = await text.evaluate((it) => [
    it.scrollWidth - it.clientWidth,
    Math.floor(it.clientHeight / parseFloat(getComputedStyle(it).lineHeight)) - 1,
  ]);
  assert.deepEqual({ overflow, lines }, { overflow: 0, lines: 8 });
  await shoot(page, "hex", false);
});

for (const viewport of [WIDE, PHONE]) {
  test(`at ${viewport.width} pixels, a value opens in view, and Escape closes it`, async () => {
    cluster.feed(
      "txn",
      Array.from({ length: 90 }, (_, n) => `put rows/${10 + n} v${n}\n`).join(""),
    );
    const page = await open("#keys", { viewport });
    await entry(page, "rows/").press("Enter");
    await entry(page, "10").waitFor();
    assert.ok(await hasFocus(page.locator("#path a").last()));
    for (const name of ["10", "50", "99"]) {
      await entry(page, name).press("Enter");
      await shows(page, "#value pre", `v${name - 10}`);
      for (const part of ["h3", "pre"]) assert.ok(await isInView(page.locator(`#value ${part}`)));
      if (name === "50") await shoot(page, `value-${viewport.width}`, false);
      await page.keyboard.press("Tab");
      assert.ok(await hasFocus(page.getByRole("button", { name: "Close" })));
      await page.keyboard.press("Escape");
      await page.locator("#value").waitFor({ state: "hidden" });
      assert.ok(await hasFocus(entry(page, name)));
      assert.ok(await isInView(entry(page, name)));
    }
  });
}

test("the revisions of a restored cluster are not truncated", async () => {
  run("put", "restored", "1");
  const page = await open();
  await page.route("**/api/v1/keys?*", async (route) => {
    const json = await (await route.fetch()).json();
    for (const it of [json, ...json.rows]) it.revision = 1798504635877352;
    await route.fulfill({ json });
  });
  await visit(page, "#keys?live=off");
  const cell = page.locator("#list td").filter({ hasText: "877,352" }).first();
  assert.ok(await cell.evaluate((it) => it.scrollWidth <= it.clientWidth));
});

test("a search finds a part of a key, and states its limit", async () => {
  const puts = Array.from({ length: 10_100 }, (_, n) => `put many/${10_000 + n}/k x\n`);
  const batch = (n) => `txn\n${puts.slice(n * 100, n * 100 + 100).join("")}commit\n`;
  cluster.feed("shell", Array.from({ length: 101 }, (_, n) => batch(n)).join(""));
  for (const key of ["many/15000/the-Needle", "many/z/needle"]) run("put", key, "found");
  const page = await open("#keys?prefix=many/");
  await page.locator("#search").fill("needle");
  await lists(page, ["15000/the-Needle"]);
  await shows(page, "#list", "Searched only the first 10,000 keys, up to many/19998/k.");
  await shoot(page, "search");
  await page.locator("#prefix").fill("many/z");
  await lists(page, ["z/needle"]);
  assert.equal(await page.locator("#list .note").count(), 0);
});

test("a link shows the same difference after a reload, and in another tab or browser", async () => {
  const key = "app/a&b #ü\\x41";
  const old = run("put", key, '{"replicas":3,"image":"shop:1.4","debug":true}');
  run("put", key, '{"replicas":5,"image":"shop:1.4","owner":"<b>ann</b>"}');
  const page = await open("#keys?prefix=app/");
  await entry(page, key.slice("app/".length)).click();
  await follow(page, `Compare with ${old}`);
  await page.locator(".diff").waitFor();
  await follow(page, "JSON");
  const check = async (on) => {
    await shows(on, ".diff span", "image");
    const texts = (tag) => on.locator(`.diff ${tag}`).allTextContents();
    assert.deepEqual(await texts("del"), ['  "replicas": 3,', '  "debug": true']);
    assert.deepEqual(await texts("ins"), ['  "replicas": 5,', '  "owner": "<b>ann</b>"']);
  };
  await check(page);
  await page.reload();
  await check(page);
  await shoot(page, "diff");
  const second = await page.context().newPage();
  await second.goto(page.url(), { waitUntil: "commit" });
  await check(second);

  const link = run("ui");
  const other = await open("", { link: link.replace(/#.*/, new URL(page.url()).hash) });
  await shows(other, "#sentence", "needs a new token");
  assert.doesNotMatch(await other.locator("body").innerText(), /undefined/);
  await other.goto(link, { waitUntil: "commit" });
  await check(other);
});

test("only complete and equal values are called identical", async () => {
  const page = await open();
  const start = "same\n".repeat(14_000);
  for (const [old, fresh, expected] of [
    ["a", "a", "The values are identical"],
    ["a\r\n", "a\n", "The values differ only in bytes"],
    [`${start}old\n`, `${start}new\n`, "Only the first 64 KiB were compared"],
  ]) {
    const revision = putFile("compared", old);
    putFile("compared", fresh);
    await visit(page, `#keys?key=compared&compare=${revision}`);
    await shows(page, "#value", expected);
  }
  assert.doesNotMatch(await page.locator("#value").textContent(), /identical|no difference/);
  const command = await page.locator("#value .command").textContent();
  assert.match(cluster.paste(`${command} || true`), /< old\n---\n> new/);
});

test("deleted keys have an author, and a command that restores only them", async () => {
  const odd = "old/it's  $(false) <b>";
  for (const key of ["old/a/1", "old/a/2", odd, `${odd}2`]) run("put", key, "value");
  run("del", "--prefix", "old/a/", "--yes");
  for (const key of [odd, `${odd}2`]) run("del", key);
  const page = await open("#keys?prefix=old/");
  await follow(page, "Deleted");
  await shows(page, "#list tr", /client.*old\/a\/1old\/a\/2/);
  await shoot(page, "deleted");
  await entry(page, "old/a/1").click();
  await shows(page, "#value pre", "value");
  await shows(page, "#value .command", "undelete --from=old/a/1");
  await shoot(page, "deleted-open");
  const commands = await page.locator("#list .command:visible").allTextContents();
  assert.equal(commands.length, 3);
  for (const line of commands.slice(1)) cluster.paste(`${line} --yes`);
  const keys = run("scan", "--prefix", "old/").replaceAll("\tvalue", "").split("\n");
  assert.deepEqual(keys, ["old/a/1", "old/a/2", odd]);
});

test("the command for the key of a lock has a warning instead of --leased", async () => {
  run("lock", "released", "--", "true");
  const page = await open("#keys?view=deleted&prefix=released/");
  await page.locator("#list a").click();
  for (const part of ["#list", "#value"]) {
    await shows(page, part, "Warning: if you add --leased");
    assert.doesNotMatch(await page.locator(`${part} .command`).textContent(), /--leased/);
  }
});

test("older deletions continue on the next page", async () => {
  const lines = Array.from({ length: 70 }, (_, n) => `put paged/${n} x\ndel paged/${n}\n`);
  cluster.feed("shell", lines.join(""));
  const page = await open("#keys?view=deleted&prefix=paged/");
  for (let next = 69; next >= 0;) {
    await shows(page, "#list tbody tr:first-child a", new RegExp(`^paged/${next}$`));
    next -= await page.locator("#list tbody tr").count();
    if (next >= 0) await follow(page, "Older deletions");
  }
});

test("a compacted revision links to the current value, which can be compared", async () => {
  const [first] = ["one", "two"].map((value) => run("put", "story", value));
  run("compact", run("put", "other", "later"));
  run("put", "story", "three");
  const page = await open(`#keys?key=story&revision=${first}`);
  await shows(page, "#value", "has been compacted");
  await follow(page, "Show the current value");
  await follow(page, "Compare with the value before these versions");
  await shows(page, ".diff del", "two");
});
