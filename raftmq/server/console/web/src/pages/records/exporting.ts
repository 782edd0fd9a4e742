// Exports records and messages as JSON Lines, which "raftmq produce --format records" reads.

import type { StoredRecord } from "../../api/schema";
import { showToast } from "../../parts/Toast";
import { portable } from "../../text/bytes";
import { count } from "../../text/numbers";
import { download } from "../../text/saving";

const LINES_MAX = 10_000;
const CHARACTERS_MAX = 50e6;
const TIME_MAX_MS = 30_000;

export const lineOf = (partition: number, { offset, appendTimeMs, record }: Partial<StoredRecord> = {}) => ({
  partition,
  offset: Number(offset),
  ...portable("key", record?.key),
  ...portable("value", record?.value),
  headers: (record?.headers ?? []).map(({ name, value, noValue }) => ({
    name,
    ...portable("value", noValue && !value ? undefined : value),
  })),
  timestamp_ms: Number(record?.timestampMs) || null,
  append_time_ms: Number(appendTimeMs),
  deliver_at_ms: Number(record?.deliverAtMs) || undefined,
  expires_at_ms: Number(record?.expiresAtMs) || undefined,
  priority: record?.priority || undefined,
});

/** Export up to the limits, and report whether the file is complete. The file begins with the oldest record. */
export async function exportLines(name: string, pages: AsyncIterable<object[]>, isNewestFirst = false): Promise<void> {
  const lines: string[] = [];
  const until = Date.now() + TIME_MAX_MS;
  let characters = 0;
  let isWhole = true;
  for await (const page of pages) {
    isWhole = lines.length < LINES_MAX && characters < CHARACTERS_MAX && Date.now() < until;
    if (!isWhole) break;
    for (const line of page.map((item) => `${JSON.stringify(item)}\n`)) {
      lines.push(line);
      characters += line.length;
    }
  }
  download(name, isNewestFirst ? lines.reverse() : lines);
  showToast(
    `Exported ${count(lines.length, "line")} to ${name}.${isWhole ? "" : " The export limit was reached. Use the command line to export more."}`,
  );
}
