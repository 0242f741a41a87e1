// Tests tokens, client certificates, and what each kind of client may see.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { createServer, request } from "node:http";
import { join } from "node:path";
import { test } from "node:test";

import { cluster, entry, follow, open, setUp, shoot, shows, tab, visit } from "./browser.mjs";
import { eventually, freePort } from "./cluster.mjs";

setUp("-n", "1");
const { run } = cluster;

const nodeUrl = () => `http://${cluster.address("n1", "http_listen")}`;

/** Returns the HTTP status code of a request that is sent without the browser. */
async function code(path, headers) {
  const [response] = await once(request(`${nodeUrl()}${path}`, { headers }).end(), "response");
  return response.resume().statusCode;
}

test("requests without a valid token or with a foreign Host header are rejected", async () => {
  assert.equal(await code("/api/v1/status"), 401);
  assert.equal(await code("/api/v1/status", { Authorization: "Bearer qct_00" }), 401);
  assert.equal(await code("/", { Host: "evil.example" }), 421);
  assert.equal(await code("/"), 200);
});

/**
 * Relays requests to the node, because a test cannot wait an hour for a token to expire. After
 * `expire`, the token's streams are closed and the node no longer recognizes it, as at its expiry.
 */
async function startRelay(context) {
  const expired = new Set();
  const server = createServer((incoming, outgoing) => {
    const headers = { ...incoming.headers, host: new URL(nodeUrl()).host };
    if (expired.has(headers.authorization)) headers.authorization = "Bearer qct_00";
    const relayed = request(`${nodeUrl()}${incoming.url}`, { headers }, (response) => {
      outgoing.writeHead(response.statusCode, response.headers).flushHeaders();
      response.on("error", () => outgoing.destroy()).pipe(outgoing);
    });
    relayed.on("error", () => outgoing.destroy()).end();
    outgoing.on("close", () => relayed.destroy());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => server.close().closeAllConnections());
  return {
    linkWith: (token) => `http://127.0.0.1:${server.address().port}/#token=${token}`,
    expire(token) {
      expired.add(`Bearer ${token}`);
      server.closeAllConnections();
    },
  };
}

test("when its token expires, the page says so, and a new link resumes there", async (context) => {
  const relay = await startRelay(context);
  const [{ token }] = cluster.json("ui");
  run("put", "expiry", "before");
  const page = await open("#keys?key=expiry", { link: relay.linkWith(token) });
  await shows(page, "#value pre", "before");
  relay.expire(token);
  run("put", "expiry", "after");
  await shows(page, "#sentence", "needs a new token");
  await shows(page, "#command", "quicraft ui");
  await shows(page, "#liveness", "Not live: the token has expired");
  await shows(page, "#value pre", "before");
  await shoot(page, "expired");
  await page.goto(relay.linkWith(cluster.json("ui")[0].token), { waitUntil: "commit" });
  await shows(page, "#value pre", "after");
  await shows(page, "#liveness", /^Live$/);
});

test("a confined client sees all of its ranges, and nothing else", async () => {
  run("cert", "client", "shop");
  run("client", "grant", "shop", "--prefix", "shop/", "--read-prefix", "<b>/");
  run("client", "deny", "shop", "--prefix", "shop/m");
  for (const key of ["<b>/a", "secret", "shop/cart", "shop/margin", "shop/till"])
    run("put", key, "apples");
  const page = await open("", { link: run("ui", "--name", "shop") });
  const lists = (selector, expected) =>
    eventually(async () =>
      assert.deepEqual(await page.locator(`#list ${selector}`).allTextContents(), expected),
    );
  await lists("a", ["<b>/", "shop/"]);
  run("put", "<b>/folder/b", "pears");
  await entry(page, "shop/").click();
  await lists("a", ["cart", "till"]);
  run("put", "shop/wallet", "pears");
  await lists("a", ["cart", "till", "wallet"]);
  await shoot(page, "confined");
  await follow(page, "<b>/*");
  await lists("a", ["a", "folder/"]);

  await visit(page, "#keys?view=deleted");
  await shows(page, "#list", "no deleted keys");
  for (const key of ["shop/till", "secret", "<b>/a", "shop/margin", "shop/cart"]) run("del", key);
  await lists("a", ["shop/cart", "<b>/a", "shop/till"]);

  await visit(page, "#keys?prefix=secret&key=secret");
  for (const part of ["#list", "#value"]) await shows(page, part, "may not read");
  await tab(page, "Leases and locks");
  await shows(page, "#leases", "There are no leases");
  await tab(page, "Backups");
  await shows(page, "#withheld", "withheld");
});

test("only an administrator sees the grants and the audit log", async () => {
  run("cert", "client", "writer");
  const [{ link, token }] = cluster.json("ui", "--name", "writer");
  for (const path of ["clients", "audit"])
    assert.equal(await code(`/api/v1/${path}`, { Authorization: `Bearer ${token}` }), 403);
  await shows(await open("#audit", { link }), "#withheld", "only to administrators");
});

test("with etcd's flags, each etcd user sees what it may read", async (context) => {
  const [url, peer] = [await freePort(), await freePort()].map((it) => `http://127.0.0.1:${it}`);
  const urls = [`--listen-client-urls=${url}`, `--advertise-client-urls=${url}`];
  const peers = [`--listen-peer-urls=${peer}`, `--initial-advertise-peer-urls=${peer}`];
  // The command line would prefer the certificates in the cluster's directory.
  const cwd = mkdtempSync(join(cluster.directory, "etcd-"));
  cluster.during(context, ["etcd", ...urls, ...peers, `--initial-cluster=default=${peer}`], cwd);
  async function post(path, body) {
    const response = await fetch(`${url}/v3/${path}`, {
      method: "POST",
      body: JSON.stringify(body),
    });
    assert.ok(response.ok, path);
  }
  await eventually(() => post("kv/put", { key: btoa("motd"), value: btoa("hi") }));
  for (const name of ["root", "ann"]) {
    await post("auth/user/add", { name, password: "secret" });
    await post("auth/role/add", { name });
    await post("auth/user/grant", { user: name, role: name });
  }
  await post("auth/role/grant", { name: "ann", perm: { key: btoa("motd") } });
  await post("auth/enable", {});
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
    const link = await cluster.serve(
      context,
      ["--endpoints", url, "--user", `${user}:secret`],
      cwd,
    );
    const page = await open("", { link });
    for (const [name, text] of Object.entries({ ...everyone, ...expected })) {
      await tab(page, name);
      await shows(page, "[data-tab]:visible, #withheld:visible", text);
    }
  }
});

test("with http_tls, a client certificate replaces the token, also after a restart", async () => {
  const path = cluster.configurationOf("n1");
  writeFileSync(path, `http_tls = true\n${readFileSync(path, "utf8")}`);
  const restart = async () => {
    for (const action of ["kill", "start"]) run("cluster", action, "n1");
    await cluster.healthy();
  };
  await restart();
  run("cert", "client", "reader", "--role", "readonly");
  run("put", "secure", "one");

  const origin = nodeUrl().replace("http:", "https:");
  const [certPath, keyPath] = ["crt", "key"].map((it) => `${cluster.directory}/certs/reader.${it}`);
  // The browser does not know the cluster's CA.
  const anonymous = { link: `${origin}/`, ignoreHTTPSErrors: true };
  await shows(await open("", anonymous), "#sentence", "needs a new token");

  const clientCertificates = [{ origin, certPath, keyPath }];
  const page = await open("#audit", { ...anonymous, clientCertificates });
  await shows(page, "#withheld", "only to administrators");
  await visit(page, "#keys?key=secure");
  await shows(page, "#value pre", "one");
  await restart();
  run("put", "secure", "two");
  await shows(page, "#value pre", "two");
  await shows(page, "#liveness", /^Live$/);

  run("cert", "revoke", "reader");
  await shows(page, "#liveness", "Not live");
});
