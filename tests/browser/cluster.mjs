// A local cluster in a temporary directory, and the commands that tests run against it.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

export const { QUICRAFT } = process.env;
/** Long enough for a busy machine. */
export const TIMEOUT_MS = 90_000;

/** Repeats `check` until it no longer throws, and returns its result. */
export async function eventually(check) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await sleep(100)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

export async function freePort() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await server[Symbol.asyncDispose]();
  return port;
}

export class Cluster {
  directory = mkdtempSync(join(tmpdir(), "quicraft-browser-"));
  #children = [];

  async start(...args) {
    this.#spawn(["cluster", ...args], { stdio: "ignore" });
    await this.healthy();
  }

  async stop() {
    for (const child of this.#children.toReversed()) await terminate(child);
    rmSync(this.directory, { recursive: true, force: true });
  }

  healthy = () => eventually(() => this.run("status", "--check"));

  /** Runs a command, and returns its output. */
  run = (...args) => this.#execute(args);

  /** Runs a command that prints one JSON value per line. */
  json = (...args) =>
    this.run(...args, "-o", "json")
      .split("\n")
      .filter(Boolean)
      .map((line) => JSON.parse(line));

  /** Runs `quicraft shell` or `quicraft txn` with the given standard input. */
  feed = (command, input) => this.#execute([command], input);

  /** Runs a command line as the page prints it. */
  paste = (line) =>
    execFileSync("bash", ["-c", `quicraft() { "$QUICRAFT" "$@"; }; ${line}`], {
      cwd: this.directory,
      encoding: "utf8",
    });

  /** Starts a command that runs until the end of a test. */
  during(context, args, cwd = this.directory) {
    const child = this.#spawn(args, { cwd, stdio: ["pipe", "pipe", "ignore"] });
    context.after(() => terminate(child));
    return child;
  }

  /** Serves the page with `quicraft ui` until the end of a test, and returns its link. */
  async serve(context, args = ["--serve"], cwd = this.directory) {
    const { stdout } = this.during(context, ["ui", ...args], cwd);
    const [link] = await once(stdout, "data", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    return `${link}`.trim();
  }

  configurationOf = (node) => join(this.directory, "data", `${node}.toml`);

  /** One of the addresses in a node's configuration, such as `etcd_listen`. */
  address(node, setting) {
    const text = readFileSync(this.configurationOf(node), "utf8");
    return new RegExp(`^${setting} = "(.+)"`, "m").exec(text)[1];
  }

  #spawn(args, options) {
    const child = spawn(QUICRAFT, args, { cwd: this.directory, ...options });
    this.#children.push(child);
    return child;
  }

  #execute(args, input) {
    const canWait = ["put", "del", "undelete", "txn", "shell", "scan", "history"].includes(args[0]);
    const all = canWait ? [args[0], "--timeout", "60s", ...args.slice(1)] : args;
    const options = { cwd: this.directory, encoding: "utf8", input, stdio: "pipe" };
    return execFileSync(QUICRAFT, all, options).trim();
  }
}

async function terminate(child) {
  if (child.exitCode !== null || child.signalCode !== null) return;
  child.kill("SIGTERM");
  await once(child, "exit");
}
