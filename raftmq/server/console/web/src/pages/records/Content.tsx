// The content of a record: its key, its headers, and its value as JSON, text or bytes.

import { type ReactNode, useMemo, useState } from "react";
import type { Record } from "../../api/schema";
import { Facts } from "../../parts/Page";
import { showToast } from "../../parts/Toast";
import { amqpProperties } from "../../text/amqp";
import { asHex, asText, brief, decode } from "../../text/bytes";
import { number, size } from "../../text/numbers";
import { copy, download } from "../../text/saving";
import { JsonView, parseJson } from "./JsonView";

const CHARACTERS = 20_000;
const BYTES = 2048;

/** Return the record's trace id: https://www.w3.org/TR/trace-context/ */
function traceOf({ headers }: Record): string | undefined {
  const parent = brief(headers.find(({ name }) => name === "traceparent")?.value);
  return /^[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-/.exec(parent)?.[1];
}

interface Props {
  /** The file name for downloads. */
  name: string;
  record: Record;
  facts: [string, ReactNode][];
  /** Additional buttons. */
  children?: ReactNode;
}

export function Content({ name, record, facts, children }: Props) {
  const { data, text, json } = useMemo(() => {
    const data = decode(record.value ?? "");
    const text = asText(data);
    return { data, text, json: text === null ? undefined : parseJson(text) };
  }, [record.value]);
  const forms = [json && "JSON", text !== null && "Text", "Bytes"].filter((form) => typeof form === "string");
  const [form, setForm] = useState(forms[0]);
  const [parts, setParts] = useState(1);
  const left =
    form === "Bytes" ? data.length - parts * BYTES : form === "Text" ? (text ?? "").length - parts * CHARACTERS : 0;
  const code = (value: string) => <code>{value}</code>;
  const trace = traceOf(record);
  return (
    <div className="stack">
      <Facts
        of={[
          ["Key", code(brief(record.key))],
          ...facts,
          ["Size", record.value === undefined ? "no value (tombstone)" : size(data.length)],
          ...record.headers.flatMap(
            (header): [ReactNode, ReactNode][] =>
              amqpProperties(header) ?? [[code(header.name), code(brief(header.value))]],
          ),
          ...(trace ? [["Trace", code(trace)] as [string, ReactNode]] : []),
        ]}
      />
      {record.value !== undefined && (
        <>
          <div className="actions">
            <div className="switch" role="group" aria-label="Show the value as">
              {forms.map((one) => (
                <button key={one} type="button" aria-pressed={one === form} onClick={() => setForm(one)}>
                  {one}
                </button>
              ))}
            </div>
            {text !== null && (
              <button
                type="button"
                className="quiet push"
                onClick={async () =>
                  showToast((await copy(text)) ? "Copied the value." : "Copying failed. Download the value instead.")
                }
              >
                Copy
              </button>
            )}
            <button
              type="button"
              className="quiet"
              onClick={() => download(`${name}.${json ? "json" : text === null ? "bin" : "txt"}`, [data])}
            >
              Download
            </button>
          </div>
          {form === "JSON" && json ? (
            <JsonView root={json} source={text ?? ""} />
          ) : (
            // biome-ignore lint/a11y/noNoninteractiveTabindex: it scrolls
            <pre className="value" tabIndex={0}>
              {form === "Text" ? text?.slice(0, parts * CHARACTERS) : asHex(data.subarray(0, parts * BYTES))}
            </pre>
          )}
          {left > 0 && (
            <button type="button" className="link" onClick={() => setParts(4 * parts)}>
              Show more ({number(left)} {form === "Text" ? "characters" : "bytes"} left)
            </button>
          )}
        </>
      )}
      {children && <div className="actions">{children}</div>}
    </div>
  );
}
