// Formats users' bytes as text.

import type { Header } from "../api/schema";

export type Bytes = Uint8Array<ArrayBuffer>;

export function decode(base64: string): Bytes {
  const characters = atob(base64);
  const data = new Uint8Array(characters.length);
  for (let at = 0; at < data.length; at += 1) data[at] = characters.charCodeAt(at);
  return data;
}

export function toBase64(data: Uint8Array): string {
  let characters = "";
  for (const byte of data) characters += String.fromCharCode(byte);
  return btoa(characters);
}

export const encode = (text: string) => toBase64(new TextEncoder().encode(text));

const isControl = (byte: number) => byte < 9 || (byte > 13 && byte < 32);

/** Decode bytes as text, or return null if they are binary. With `isCut`, they may end within a character. */
export function asText(data: Bytes, isCut = false): string | null {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data, { stream: isCut });
    return data.some(isControl) ? null : text;
  } catch {
    return null;
  }
}

const digits = (data: Bytes) => Array.from(data, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

export function asHex(data: Bytes, width = 8): string {
  const lines = [];
  for (let at = 0; at < data.length; at += width) {
    const part = data.subarray(at, at + width);
    const letters = Array.from(part, (byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${digits(part).padEnd(3 * width)} ${letters}`);
  }
  return lines.join("\n");
}

/** Return a one-line preview. `wholeSize` is the size of the value before truncation. */
export function brief(base64: string | undefined, wholeSize = 0): string {
  if (base64 === undefined) return "–";
  const data = decode(base64);
  const text = asText(data, true);
  if (text === null) return `0x ${digits(data.subarray(0, 24))}${data.length > 24 ? " …" : ""}`;
  return wholeSize > data.length ? `${text}…` : text;
}

/** Return the field of a JSON export: NAME with text if possible, and NAME_base64 otherwise. */
export function portable(name: string, base64?: string): Record<string, string | null> {
  const text = base64 === undefined ? null : asText(decode(base64));
  return base64 !== undefined && text === null ? { [`${name}_base64`]: base64 } : { [name]: text };
}

/** Return the NAME=VALUE lines of a text field. */
export const headerLines = (text: string) => text.split("\n").filter((line) => line.trim());

/** Return why `text` is not a list of headers, or "" if it is. The rule is that of the option --header. */
export function headersError(text: string): string {
  const invalid = headerLines(text).find((line) => line.indexOf("=") < 1);
  return invalid === undefined ? "" : `"${invalid.slice(0, 60)}" is not in the form name=value.`;
}

export function parseHeaders(text: string): Header[] {
  return headerLines(text).map((line) => {
    const [name = "", ...value] = line.split("=");
    return { name, value: encode(value.join("=")), noValue: false };
  });
}
