// A record that somebody types, or changes.

import type { Input as Partly } from "../../api/client";
import type { Record } from "../../api/schema";
import { Input, TextArea, useFields } from "../../parts/Fields";
import { asText, decode, encode, headerLines, parseHeaders } from "../../text/bytes";
import { shell } from "../../text/shell";

const textOf = (base64 = "") => asText(decode(base64));

/** The fields, the record that they make, and a command that sends it. What is not touched stays as in `like`, to the byte. */
export function useRecordFields(like?: Record) {
  const isLine = (value: string) => textOf(value)?.includes("\n") === false;
  const first = {
    key: textOf(like?.key) ?? "",
    value: textOf(like?.value) ?? "",
    headers: (like?.headers ?? [])
      .filter(({ value }) => isLine(value))
      .map(({ name, value }) => `${name}=${textOf(value)}`)
      .join("\n"),
  };
  const untyped = (like?.headers ?? []).filter(({ value }) => !isLine(value));
  const [{ key, value, headers }, field] = useFields(first);
  const record: Partly<Record> = {
    key: like && key === first.key ? like.key : key ? encode(key) : undefined,
    value: like && value === first.value ? like.value : encode(value),
    headers: like && headers === first.headers ? like.headers : [...parseHeaders(headers), ...untyped],
    priority: like?.priority,
  };
  const hasBytes = untyped.length > 0 || textOf(like?.key) === null || textOf(like?.value) === null;
  const fields = (
    <>
      <Input label="Key" placeholder="none" {...field("key")} />
      <TextArea label="Value" rows={8} {...field("value")} />
      <TextArea label="Headers" rows={2} placeholder="name=value, a line each" {...field("headers")} />
      {hasBytes && (
        <p className="note">What is no text is not shown here, and is sent as it was unless you type in its place.</p>
      )}
    </>
  );
  /** Empty where the record is no line of text. */
  const piped = (program: string) => {
    if (hasBytes || !value || /[\n\r]/.test(value) || key.includes("\t") || value.length > 2000) return "";
    const options = [
      ...(key ? ["--key-separator", "\\t"] : []),
      ...headerLines(headers).flatMap((line) => ["--header", line]),
    ];
    return `${key ? "printf '%s\\t%s\\n'" : "printf '%s\\n'"} ${shell(key, value)} | ${program} ${shell(...options)}`.trim();
  };
  return { fields, record, piped, bytes: decode(record.value ?? "").length };
}

/** Makes a retry of one deed append nothing twice. (Pages by plain HTTP have no randomUUID.) */
export const newMessageId = () => `console-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;
