// Tests that the Keys tab shows the current keys, or says that it does not.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";

import { cluster, entry, follow, open, servingNode, setUp, shoot, shows } from "./browser.mjs";
import { eventually } from "./cluster.mjs";
import { CHECK_ONE_REVISION } from "./expected.mjs";

setUp();
const { run } = cluster;

const rowCount = (page) => page.locator("#list tbody tr").count();
const hasRows = (page, count) => eventually(async () => assert.equal(await rowCount(page), count));

test("keys and folders appear, change and disappear", async () => {
  const page = await open("#keys?prefix=basic/");
  await shows(page, "#liveness", /^Live$/);
  for (const value of ["hello", "again"]) {
    run("put", "basic/greeting", value);
    await shows(page, "#list tr", `greeting${value}`);
  }
  run("put", "basic/folder/a", "1");
  await entry(page, "folder/").waitFor();
  run("del", "--prefix", "basic/", "--yes");
  await shows(page, "#list", "No keys have this prefix");
});

test("a key written with etcdctl appears", async () => {
  const page = await open("#keys");
  const endpoint = `--endpoints=https://${cluster.address("n1", "etcd_listen")}`;
  const tls = ["--cacert=certs/ca.crt", "--cert=certs/client.crt", "--key=certs/client.key"];
  execFileSync(process.env.ETCDCTL, [endpoint, ...tls, "put", "from-etcdctl", "1"], {
    cwd: cluster.directory,
  });
  await entry(page, "from-etcdctl").waitFor();
});

test("a key outside the listed folder is followed from before it exists", async () => {
  const page = await open("#keys?prefix=elsewhere/&key=outside");
  await shows(page, "#value", "does not exist at revision");
  assert.doesNotMatch(await page.locator("#value").textContent(), /deleted/i);
  run("put", "outside", "created");
  await shows(page, "#value pre", "created");
  run("del", "outside");
  await shows(page, "#value dl", "Deleted");
});

test("new versions are listed while an earlier version is open", async () => {
  const first = run("put", "pinned", "one");
  const page = await open(`#keys?key=pinned&revision=${first}`);
  await shows(page, "#value pre", "one");
  run("put", "pinned", "two");
  await page.locator("#value li").nth(1).waitFor();
  await shows(page, "#value pre", "one");
  await follow(page, "Show the current value");
  await shows(page, "#value pre", "two");
});

test("a paused page says so, and a click on the open key reads it again", async () => {
  run("put", "paused", "one");
  const page = await open("#keys?key=paused");
  await page.locator("#live").uncheck();
  await shows(page, "#liveness", "Paused");
  await page.reload();
  await shows(page, "#liveness", "Paused");
  run("put", "paused", "two");
  // A follower applies the write slightly later than the leader acknowledges it.
  await eventually(async () => {
    await entry(page, "paused").click();
    assert.equal(await page.locator("#value pre").textContent(), "two");
  });
  run("put", "paused", "three");
  await page.locator("#live").check();
  await shows(page, "#value pre", "three");
  await shows(page, "#list tr", "pausedthree");
});

test("the list and the open key agree while the key changes constantly", async (context) => {
  run("put", "hot/key", "0");
  const page = await open("#keys?prefix=hot/&key=hot/key", { script: CHECK_ONE_REVISION });
  await shows(page, "#value pre", "0");
  const writer = cluster.during(context, ["shell"]);
  writer.stdout.resume();
  const seen = new Set();
  let count = 0;
  await eventually(async () => {
    for (let n = 0; n < 3; n += 1) writer.stdin.write(`put hot/key ${(count += 1)}\n`);
    seen.add(await page.locator("#value pre").textContent());
    assert.ok(seen.size >= 8, "the page shows new values while the writes continue");
  });
  writer.stdin.end("put hot/key last\n");
  await shows(page, "#value pre", "last");
});

test("a long list keeps its length, and a key beyond its end is followed", async () => {
  const puts = Array.from({ length: 1250 }, (_, n) => `put long/${1000 + n} x\n`);
  for (let at = 0; at < puts.length; at += 125)
    cluster.feed("txn", puts.slice(at, at + 125).join(""));
  const page = await open("#keys?prefix=long/&rows=1100&key=long/2249");
  await follow(page, "Next 100");
  await hasRows(page, 1200);
  run("put", "long/0", "first");
  await shows(page, "#list tr", "0first");
  assert.equal(await rowCount(page), 1200);
  run("put", "long/2249", "last");
  await shows(page, "#value pre", "last");
});

test("a restored key leaves the list of deleted keys", async () => {
  const revision = run("put", "back/a", "1");
  run("del", "back/a");
  const page = await open("#keys?view=deleted&prefix=back/");
  await entry(page, "back/a").waitFor();
  run("undelete", "back/a", "--at", revision, "--yes");
  await shows(page, "#list", "no deleted keys");
});

test("an update keeps the focus and the scroll position of the value", async () => {
  const lines = "line\n".repeat(200);
  run("put", "scrolled", lines);
  const page = await open("#keys?key=scrolled");
  const text = page.locator("#value pre");
  await text.focus();
  await text.evaluate((it) => (it.scrollTop = 500));
  run("put", "scrolled", `${lines}more`);
  await shows(page, "#value pre", "more");
  const position = await text.evaluate((it) => it === document.activeElement && it.scrollTop);
  assert.equal(position, 500);
});

test("a failed request leaves no old data under a new heading, and is retried", async () => {
  for (const key of ["failing/old", "failing/inner/new"]) run("put", key, `value of ${key}`);
  const page = await open("#keys?prefix=failing/&key=failing/old");
  await shows(page, "#value pre", "value of failing/old");
  await page.route(/v1\/keys?\?/, (route) => route.fulfill({ status: 503, body: "no luck" }));
  await entry(page, "inner/").click();
  await shows(page, "#list", "Cannot read the keys: no luck");
  await shows(page, "#liveness", "Not live: no luck");
  assert.equal(await rowCount(page), 0);
  await page.evaluate(() => (location.hash = "#keys?prefix=failing/inner/&key=failing/inner/new"));
  await shows(page, "#value", "Cannot read the key: no luck");
  assert.doesNotMatch(await page.locator("#browser").textContent(), /value of/);
  await page.unrouteAll();
  await shows(page, "#value pre", "value of failing/inner/new");
  await shows(page, "#liveness", /^Live$/);
});

test("the page is not live while its node has no leader", async () => {
  const page = await open("#keys?key=paused");
  await shows(page, "#liveness", /^Live$/);
  const serving = await servingNode(page);
  const others = ["n1", "n2", "n3"].filter((name) => name !== serving);
  for (const name of others) run("cluster", "kill", name);
  await shows(page, "#liveness", "Not live: the node has no leader");
  await shoot(page, "not-live");
  for (const name of others) run("cluster", "start", name);
  await shows(page, "#liveness", /^Live$/);
});
