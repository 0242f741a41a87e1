// The formats in which a value can be shown. Each converts bytes to text.

import { hex, line, plain, utf8 } from "./text.js";

export const FORMATS = { text: asText, JSON: asJson, hex: hexDump };

function asText(data, isTruncated) {
  const text = utf8(data, isTruncated);
  return text === null ? line(data) : plain(text.replaceAll("\r\n", "\n"), "\n\t");
}

function asJson(data, isTruncated) {
  const text = utf8(data)?.replace(/^\ufeff/, "") ?? "";
  if (!isTruncated && isJson(text)) return plain(indent(text), "\n");
  const problem = isTruncated ? "too large to show as JSON" : "not JSON";
  return `The value is ${problem}:\n${asText(data, isTruncated)}`;
}

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * Changes only the whitespace of valid JSON. Parsing and serializing it would round large numbers,
 * move numeric member names to the front, and drop duplicate members.
 */
function indent(json) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
  return json.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/gs, (token) => {
    if (token.startsWith('"')) return token;
    if (token === ":") return ": ";
    if (token === ",") return `,${newLine()}`;
    if (token === "{" || token === "[") {
      depth += 1;
      return token + newLine();
    }
    if (token === "}" || token === "]") {
      depth -= 1;
      return newLine() + token;
    }
    return token.replace(/\s/g, "");
  });
}

const printable = (byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : "·");

function hexDump(data) {
  const rows = [];
  for (let at = 0; at < data.length; at += ROW_BYTES) {
    const row = Array.from(data.subarray(at, at + ROW_BYTES));
    const text = row.map(printable);
    const pairs = row.map((byte) => hex(byte, 2)).join(" ");
    rows.push(`${hex(at, 4)}  ${pairs.padEnd(3 * ROW_BYTES - 1)}  ${text.join("")}`);
  }
  return rows.join("\n");
}

/** A row of the hex dump fits on a phone. */
const ROW_BYTES = 8;
/** Without a limit, the indented text would grow with the square of the depth. */
const DEPTH_MAX = 32;
