// Keeps a state current: reads it at one revision, waits for a later change, and reads it again.
//
// A watch only signals that something has changed, and is closed after its first event. The load
// on the node and the browser is therefore limited, however often the keys change.

import { pause } from "./widgets.js";
import { Denied, NoToken, get, subscribe, withQuery } from "./wire.js";

/**
 * Calls `load` with a `Reader`, and passes the result and its revision to `onState`. If `isLive`,
 * repeats that after every change in `spans`, until `signal` aborts. A failure is passed to
 * `onError`, and is retried unless it requires another token or other permissions.
 */
export async function followState({ load, spans, isLive, signal, onState, onError }) {
  while (!signal.aborted) {
    const [reader, started] = [new Reader(signal), performance.now()];
    const state = await load(reader).catch((error) => error);
    if (signal.aborted) return;
    if (state instanceof Error) {
      onError(state);
      if (state instanceof NoToken || state instanceof Denied) return;
      await pause(RETRY_MS);
      continue;
    }

    onState({ ...state, revision: reader.revision });
    if (!isLive || !spans.length) return;

    await pause(Math.max(PAUSE_MIN_MS, PAUSE_FACTOR * (performance.now() - started)));
    const canWatch = reader.revision !== undefined && spans.length <= WATCHES_MAX;
    const hasChanged = canWatch && (await nextChange(spans, reader.revision, signal));
    if (!hasChanged) await pause(RETRY_MS);
  }
}

/** Sends requests that all read at the revision of the first response. */
class Reader {
  revision;
  #signal;

  constructor(signal) {
    this.#signal = signal;
  }

  /** A `revision` in `options` selects an earlier revision. */
  async get(path, { revision, ...options }) {
    const signal = AbortSignal.any([this.#signal, AbortSignal.timeout(TIMEOUT_MS)]);
    const response = await get(path, { ...options, revision: revision ?? this.revision }, signal);
    if (revision == null) this.revision ??= response.revision;
    return response;
  }
}

/** Resolves to true at the first change after `revision`, or to false if a watch fails. */
async function nextChange(spans, revision, outer) {
  const watches = new AbortController();
  const signal = AbortSignal.any([outer, watches.signal]);
  const { promise, resolve } = Promise.withResolvers();
  const handlers = { signal, onEvent: () => resolve(true), onError: () => resolve(false) };
  const watch = (span) =>
    subscribe(withQuery("watch", { ...span, from_revision: revision + 1 }), handlers);
  const hasChanged = await Promise.race([promise, ...spans.map(watch)]);
  watches.abort();
  return Boolean(hasChanged);
}

/** A browser opens at most six connections to a host, so more spans than this are polled. */
const WATCHES_MAX = 2;
const PAUSE_MIN_MS = 250;
/** The pause after a read, as a multiple of its duration. */
const PAUSE_FACTOR = 2;
const RETRY_MS = 1000;
const TIMEOUT_MS = 20_000;
