// An application that uses etcd3. ../application.py describes its input and output.
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

const client = new Etcd3({
  hosts: "127.0.0.1:2379",
  auth: { username: "app", password: "secret" },
});

function watch(key) {
  const watcher = client.watch().key(key).startRevision(process.argv[2]).watcher();
  watcher.on("put", (pair) => console.log(key, pair.version));
  watcher.on("error", (error) => console.log(key, "failed", error.message));
  watcher.on("disconnected", (error) => console.error(key, error.message));
}

async function write() {
  for (; ; await sleep(3000)) {
    try {
      const response = await client.put("login").options({ deadline: Date.now() + 5000 });
      console.log("login", response.header.revision);
    } catch (error) {
      console.error("put:", error.message);
      // The library replaces an invalid token, but not an outdated JWT.
      if (error.message.includes("auth store is old")) console.log("login failed", error.message);
    }
  }
}

async function holdLease(ttl) {
  const lease = client.lease(Number(ttl));
  lease.on("lost", (error) => console.error("lease:", error.message));
  console.log("lease", await lease.grant());
}

watch("quiet");
watch("busy");
write();
createInterface({ input: process.stdin }).on("line", holdLease).on("close", process.exit);
