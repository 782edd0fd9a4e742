// The fields for entering or editing a record.

import type { Input as Partly } from "../../api/client";
import type { Header, Record } from "../../api/schema";
import { HeadersInput, Input, TextArea, useFields } from "../../parts/Fields";
import { asText, decode, encode, headerLines, parseHeaders } from "../../text/bytes";
import { shell } from "../../text/shell";

const textOf = (base64 = "") => asText(decode(base64));

/** Return whether a header survives being edited as a line NAME=VALUE. */
function isLine({ name, value, noValue }: Header): boolean {
  const text = textOf(value);
  return text !== null && !noValue && /^[^=]+$/.test(name) && !/[\r\n]/.test(name + text);
}

export const headerOptions = (lines: string) => headerLines(lines).flatMap((line) => ["--header", line]);

/** Return the fields, their record and an equivalent command. Unedited parts keep the exact bytes of `like`. */
export function useRecordFields(like?: Record) {
  const first = {
    key: textOf(like?.key) ?? "",
    value: textOf(like?.value) ?? "",
    headers: (like?.headers ?? [])
      .filter(isLine)
      .map(({ name, value }) => `${name}=${textOf(value)}`)
      .join("\n"),
  };
  const untyped = (like?.headers ?? []).filter((header) => !isLine(header));
  const [{ key, value, headers }, field] = useFields(first);
  // A text area reports every line end as LF.
  const lineEnds = new Set(first.value.match(/\r\n|\r|\n/g));
  const [lineEnd = "\n"] = lineEnds;
  const record: Partly<Record> = {
    key: like && key === first.key ? like.key : key ? encode(key) : undefined,
    value: like && value === first.value ? like.value : encode(value.replaceAll("\n", lineEnd)),
    headers: like && headers === first.headers ? like.headers : [...parseHeaders(headers), ...untyped],
    priority: like?.priority,
  };
  const hasBytes = untyped.length > 0 || textOf(like?.key) === null || textOf(like?.value) === null;
  const fields = (
    <>
      <Input label="Key" placeholder="none" {...field("key")} />
      <TextArea label="Value" rows={8} {...field("value")} />
      <HeadersInput label="Headers" rows={2} {...field("headers")} />
      {lineEnds.size > 1 && (
        <p className="note">The value has mixed line ends. If you edit it, all become like the first.</p>
      )}
      {hasBytes && <p className="note">Binary data is not shown. It is sent unchanged unless you replace it.</p>}
    </>
  );
  /** Return an empty string if the record is not a single line of text. */
  const piped = (program: string) => {
    if (hasBytes || !value || /[\n\r]/.test(value) || key.includes("\t") || value.length > 2000) return "";
    const options = [...(key ? ["--key-separator", "\\t"] : []), ...headerOptions(headers)];
    return `${key ? "printf '%s\\t%s\\n'" : "printf '%s\\n'"} ${shell(key, value)} | ${program} ${shell(...options)}`.trim();
  };
  return { fields, record, piped, bytes: decode(record.value ?? "").length };
}

/** Return an id that makes retries idempotent. Pages served over plain HTTP have no randomUUID. */
export const newMessageId = () => `console-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;
