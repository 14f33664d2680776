// Formats numbers, keys and commands.

/** Characters that would hide or reorder text: controls other than tab and newline, and formatting characters. */
const INVISIBLE = /[^\P{Cc}\t\n]|\p{Cf}/gu;
const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** @param {Int64 | number | undefined} value */
export function number(value) {
  return Number(value ?? 0);
}

/** @param {number} value */
function threeDigits(value) {
  return value.toLocaleString("en-US", { maximumFractionDigits: value >= 100 ? 0 : value >= 10 ? 1 : 2 });
}

/** @param {Int64 | number | undefined} value */
export function count(value) {
  return threeDigits(number(value));
}

/**
 * @param {Int64 | number | undefined} value
 * @param {string} noun
 */
export function plural(value, noun) {
  return `${count(value)} ${noun}${number(value) === 1 ? "" : "s"}`;
}

/**
 * @param {number} value
 * @param {string[]} units each a thousand times the previous one
 */
function scaled(value, units) {
  const step = Math.max(0, Math.min(units.length - 1, Math.floor(Math.log10(value) / 3)));
  return `${threeDigits(value / 1000 ** step)} ${units[step]}`;
}

/** @param {Int64 | number | undefined} value */
export function bytes(value) {
  return scaled(Math.round(number(value)), ["B", "kB", "MB", "GB", "TB"]);
}

/** @param {Int64 | number | undefined} value */
export function micros(value) {
  return scaled(number(value), ["µs", "ms", "s"]);
}

/** @param {Int64 | number | undefined} unixMillis */
export function time(unixMillis) {
  return new Date(number(unixMillis)).toLocaleTimeString("en-GB");
}

/** @param {Int64 | undefined} unixMillis */
export function dateTime(unixMillis) {
  return new Date(number(unixMillis)).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });
}

/** @param {Int64} seconds */
export function duration(seconds) {
  const units = Object.entries({ d: 86_400, h: 3600, min: 60 });
  const [unit, length] = units.find(([, length]) => number(seconds) >= 2 * length) ?? ["s", 1];
  return `${Math.floor(number(seconds) / length)} ${unit}`;
}

/** @param {Int64 | undefined} id */
export function hex(id) {
  return BigInt(id ?? 0).toString(16);
}

/** @param {string} character */
function escapeByte(character) {
  return `\\x${character.charCodeAt(0).toString(16).padStart(2, "0")}`;
}

/** @param {string} text */
export function visible(text) {
  return text.replace(INVISIBLE, (c) => (c < "\x80" ? escapeByte(c) : `\\u{${c.codePointAt(0)?.toString(16)}}`));
}

/**
 * @param {Base64 | undefined} base64
 * @returns {Key}
 */
export function keyOf(base64) {
  return atob(base64 ?? "");
}

/**
 * @param {string} text
 * @returns {Key}
 */
export function keyOfText(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
}

/** @param {Key} key */
export function keyText(key) {
  try {
    return visible(UTF8.decode(Uint8Array.from(key, (c) => c.charCodeAt(0)))).replace(/[\t\n]/g, escapeByte);
  } catch {
    return key.replace(/[^ -~]/g, escapeByte);
  }
}

/**
 * The end of the range of all keys with a prefix.
 * @param {Key} prefix
 */
export function prefixEnd(prefix) {
  let last = prefix.length - 1;
  while (prefix[last] === "\xff") last--;
  return last < 0 ? "\0" : prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
}

/** @param {{key?: Base64, range_end?: Base64}} range */
export function rangeText(range) {
  const [key, end] = [keyOf(range.key), keyOf(range.range_end)];
  if (!end) return keyText(key);
  if (end === "\0") return key === "\0" ? "all keys" : `from ${keyText(key)}`;
  return end === prefixEnd(key) ? `${keyText(key)}*` : `${keyText(key)} to ${keyText(end)}`;
}

/**
 * A key as one word for a shell.
 * @param {Key} key
 */
export function quote(key) {
  if (/^[\w./:@,+=-]+$/.test(key)) return key;
  return /^[ -&(-~]*$/.test(key) ? `'${key}'` : `$'${key.replace(/[^ -~]|['\\]/g, escapeByte)}'`;
}

/**
 * A command line that ends with a key, which must not be taken for a flag.
 * @param {string} command
 * @param {Key} key
 */
export function withKey(command, key) {
  return `${command} ${key.startsWith("-") ? "-- " : ""}${quote(key)}`;
}

/**
 * The address of a page that shows a key or a prefix.
 * @param {string} page
 * @param {"key" | "prefix"} parameter
 * @param {Key} key
 */
export function link(page, parameter, key) {
  return `#${page}?${new URLSearchParams({ [parameter]: key })}`;
}

/**
 * Reverses `link`. An address that was typed may have any text.
 * @param {URLSearchParams} params
 * @param {"key" | "prefix"} parameter
 */
export function linked(params, parameter) {
  const text = params.get(parameter) ?? "";
  return [...text].every((character) => character <= "\xff") ? text : keyOfText(text);
}
