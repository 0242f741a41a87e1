// The client for the node's API: the UI token, requests, and event streams.

const STORED = "quicraft-token";
const WANTED = "quicraft-location";

// `quicraft ui` puts the UI token in the URL fragment, so it appears in no access log. It is
// removed from the address bar immediately and kept for the lifetime of the tab.
const tokenInUrl = () => /^#token=(.+)/.exec(location.hash)?.[1];
if (tokenInUrl()) {
  sessionStorage.setItem(STORED, tokenInUrl());
  history.replaceState(null, "", location.pathname + (localStorage.getItem(WANTED) ?? ""));
  localStorage.removeItem(WANTED);
}
// Opening a new link in the same tab changes only the fragment, which does not reload the page.
addEventListener("hashchange", (event) => {
  if (!tokenInUrl()) return;
  event.stopImmediatePropagation();
  location.reload();
});

// A link that is opened in a new browser tab gets the token from another tab of the same origin.
const tabs = new BroadcastChannel(STORED);
tabs.addEventListener("message", ({ data: token }) => {
  const own = sessionStorage.getItem(STORED);
  if (own && !token) tabs.postMessage(own);
  if (own || !token) return;
  sessionStorage.setItem(STORED, token);
  localStorage.removeItem(WANTED);
  location.reload();
});

/** Remembers the location for the next link with a token, and asks the other tabs for theirs. */
function requestToken() {
  sessionStorage.removeItem(STORED);
  // A request may still be rejected while the page reloads with a new link.
  if (!tokenInUrl()) localStorage.setItem(WANTED, location.hash);
  if (!hadToken) tabs.postMessage(null);
}

/** A page that has lost its token does not ask, because the other tabs have the same one. */
const hadToken = sessionStorage.getItem(STORED) !== null;

/** An error response from the node. */
export class ApiError extends Error {}
/** A 4xx response: retrying would not help. */
export class Rejected extends ApiError {}
/** A 401 response: the UI token is missing or has expired. */
export class NoToken extends Rejected {}
/** A 403 response: the client lacks a permission. */
export class Denied extends Rejected {}

async function open(path, headers, signal) {
  const token = sessionStorage.getItem(STORED);
  if (token) headers.Authorization = `Bearer ${token}`;
  const request = fetch(`/api/v1/${path}`, { headers, signal, cache: "no-store" });
  const response = await request.catch(() => {
    throw new Error("the node does not respond");
  });
  if (response.ok) return response;
  if (response.status === 401) {
    if (token === sessionStorage.getItem(STORED)) requestToken();
    throw new NoToken("the token has expired");
  }
  const reason = (await response.text()).trim();
  if (response.status === 403) throw new Denied(reason);
  throw response.status < 500 ? new Rejected(reason) : new ApiError(reason);
}

/** Appends a query string to a path. Null and undefined options are omitted. */
export const withQuery = (path, options) =>
  `${path}?${new URLSearchParams(Object.entries(options).filter(([, value]) => value != null))}`;

/** Sends a GET request and returns its JSON. */
export async function get(path, options = {}, signal = undefined) {
  const response = await open(withQuery(path, options), {}, signal);
  return response.json();
}

/**
 * Consumes server-sent events until `signal` aborts. After a failure, calls `onError` and resumes
 * after the last event ID, unless the node has rejected the request. EventSource cannot send an
 * Authorization header, so the event format is parsed here.
 */
export async function subscribe(path, { signal, onEvent, onError }) {
  let id = null;
  let backoff = BACKOFF_MIN_MS;
  while (!signal?.aborted) {
    // A host that loses power or its network never closes the connection, so use a timeout.
    const idle = new AbortController();
    let timer;
    const wait = () => {
      clearTimeout(timer);
      timer = setTimeout(() => idle.abort(new Error("the node timed out")), IDLE_TIMEOUT_MS);
    };
    try {
      wait();
      const end = AbortSignal.any([idle.signal, ...(signal ? [signal] : [])]);
      const response = await open(path, id === null ? {} : { "Last-Event-ID": id }, end);
      for await (const event of events(response.body)) {
        wait();
        backoff = BACKOFF_MIN_MS;
        if (event.id !== undefined) id = event.id;
        if (event.data) dispatch(onEvent, event);
      }
      onError?.(new Error("the node closed the stream"));
    } catch (error) {
      if (signal?.aborted) return;
      onError?.(error);
      if (error instanceof Rejected) return;
    } finally {
      clearTimeout(timer);
    }
    await new Promise((resolve) => setTimeout(resolve, backoff));
    backoff = Math.min(backoff * 2, BACKOFF_MAX_MS);
  }
}

/** Calls the event handler. An exception in it must not be mistaken for a stream failure. */
function dispatch(onEvent, { name, data }) {
  try {
    onEvent(name, JSON.parse(data));
  } catch (error) {
    reportError(error);
  }
}

async function* events(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (;;) {
      const { value, done } = await reader.read();
      if (done) return;
      const blocks = (rest + value).split("\n\n");
      rest = blocks.pop();
      for (const block of blocks) {
        const event = { name: "message", data: "" };
        for (const line of block.split("\n")) {
          const colon = line.indexOf(": ");
          const [field, text] = [line.slice(0, colon), line.slice(colon + 2)];
          if (field === "data") event.data += text;
          else if (field === "event") event.name = text;
          else if (field === "id") event.id = text;
        }
        yield event;
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

const BACKOFF_MIN_MS = 250;
const BACKOFF_MAX_MS = 5000;
/** A node sends an event or a keep-alive at least every 15 seconds. */
const IDLE_TIMEOUT_MS = 20_000;
