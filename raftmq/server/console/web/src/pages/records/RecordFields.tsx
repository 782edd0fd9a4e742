// The fields for entering or editing a record.

import type { Input as Partly } from "../../api/client";
import type { Record } from "../../api/schema";
import { Input, TextArea, useFields } from "../../parts/Fields";
import { asText, decode, encode, headerLines, parseHeaders } from "../../text/bytes";
import { shell } from "../../text/shell";

const textOf = (base64 = "") => asText(decode(base64));

/** Return the fields, their record and an equivalent command. Unedited parts keep the exact bytes of `like`. */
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
      <TextArea label="Headers" rows={2} placeholder="name=value, one per line" {...field("headers")} />
      {hasBytes && <p className="note">Binary data is not shown. It is sent unchanged unless you replace it.</p>}
    </>
  );
  /** Return an empty string if the record is not a single line of text. */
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

/** Return an id that makes retries idempotent. Pages served over plain HTTP have no randomUUID. */
export const newMessageId = () => `console-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;
