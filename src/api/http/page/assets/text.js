// Formats numbers and untrusted bytes for display. Everything is inserted into the page as text,
// never as markup.

export const SLASH = 0x2f;

/** Creates an element with attributes and children. String children become text nodes. */
export function create(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children);
  return element;
}

/** Sets an element's text only if it differs, to preserve the user's selection. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

const scaled = (value, units, step) => {
  let unit = 0;
  while (value >= step - 0.5 && unit < units.length - 1) {
    value /= step;
    unit += 1;
  }
  const digits = value >= 100 || unit === 0 ? 0 : value >= 10 ? 1 : 2;
  return `${Number(value.toFixed(digits))}${units[unit]}`;
};

export const size = (bytes) => scaled(bytes, [" B", " KiB", " MiB", " GiB", " TiB"], 1024);
export const count = (number) => scaled(number, ["", " k", " M", " G"], 1000);
export const integer = (number) => number.toLocaleString("en");

/** Formats a duration in microseconds. */
export const time = (us) =>
  us < 1e6
    ? scaled(us, [" µs", " ms"], 1000)
    : us < 6e7
      ? `${Number((us / 1e6).toFixed(1))} s`
      : duration(us / 1000);

/** Formats a duration in milliseconds to the second, such as `1 h 58 min 3 s`. */
export function duration(ms) {
  let left = Math.round(ms / 1000);
  const parts = Object.entries({ d: 86_400, h: 3600, min: 60, s: 1 }).flatMap(([unit, seconds]) => {
    const number = Math.floor(left / seconds);
    left %= seconds;
    return number ? [`${number} ${unit}`] : [];
  });
  return parts.join(" ") || "0 s";
}

/** Formats a timestamp as the local time of day. */
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");

/** The offset of the local time zone at a timestamp, such as `+02:00`. */
function zone(ms) {
  const minutes = -new Date(ms).getTimezoneOffset();
  const offset = new Date(Math.abs(minutes || 0) * 60_000).toISOString().slice(11, 16);
  return (minutes < 0 ? "-" : "+") + offset;
}

export const zonedClock = (ms) => `${clock(ms)} ${zone(ms)}`;

/** Formats a timestamp as the local date and time, in a form that `--at` accepts. */
export const date = (ms) => `${new Date(ms).toLocaleString("sv-SE")} ${zone(ms)}`;

export const authorOf = ({ author }) => (author ? plain(author) : "(unknown)");
export const timeOf = ({ time_ms: ms }) => (ms ? date(ms) : "(unknown)");

/** Decodes base64url to bytes. */
export const decode = (text) =>
  Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (one) => one.charCodeAt(0));

/** Encodes bytes as base64url. */
export const encode = (bytes) =>
  btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");

/** Decodes UTF-8, or returns null. With `isTruncated`, the last character may be incomplete. */
export function utf8(bytes, isTruncated = false) {
  try {
    const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
    return decoder.decode(bytes, { stream: isTruncated });
  } catch {
    return null;
  }
}

export const hex = (number, digits) => number.toString(16).padStart(digits, "0");

const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };
/** A joiner is part of the spelling after an emoji, or after a letter of a script that joins. */
const JOINER = /(?<=[[\p{L}\p{M}\p{So}\p{Emoji_Modifier}]--[\0-\u05ff]])[\u200c\u200d]/v;
const INVISIBLE = new RegExp(`(?!${JOINER.source})[\\p{C}\\u2028\\u2029]`, "gv");

/** Escapes invisible and control characters, except those in `kept`. */
export const plain = (text, kept = "") =>
  text.replace(INVISIBLE, (one) =>
    kept.includes(one) ? one : (ESCAPES[one] ?? `\\u{${hex(one.codePointAt(0), 2)}}`),
  );

/** Formats a key or a value preview as one line of text. */
export function line(bytes, isTruncated = false) {
  const text = utf8(bytes, isTruncated);
  if (text !== null) return plain(text);
  return Array.from(bytes, (byte) =>
    byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : `\\x${hex(byte, 2)}`,
  ).join("");
}

/** Parses text with \xNN escapes, as `line` produces them, into bytes. */
export function bytes(text) {
  const parts = text.split(/\\x([0-9a-f]{2})/i);
  const all = parts.map((part, index) =>
    index % 2 ? [parseInt(part, 16)] : Array.from(new TextEncoder().encode(part)),
  );
  return Uint8Array.from(all.flat());
}

export const escapeByte = (one) => `\\x${hex(one.charCodeAt(0), 2)}`;

/** Quotes any bytes for a POSIX shell. */
export function quote(bytes) {
  const text = utf8(bytes);
  if (text !== null && plain(text) === text)
    return /^[\w./:-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
  return `$'${String.fromCharCode(...bytes).replace(/[^\w./:-]/g, escapeByte)}'`;
}
