// Exports records and messages as a JSON Lines file.

import type { StoredRecord } from "../../api/schema";
import { showToast } from "../../parts/Toast";
import { portable } from "../../text/bytes";
import { count } from "../../text/numbers";
import { download } from "../../text/saving";

const LINES_MAX = 10_000;
const CHARACTERS_MAX = 50e6;
const TIME_MAX_MS = 30_000;

export const lineOf = (stored?: StoredRecord) => ({
  offset: Number(stored?.offset),
  append_time_ms: Number(stored?.appendTimeMs),
  key: portable(stored?.record?.key),
  value: portable(stored?.record?.value),
  headers: stored?.record?.headers.map(({ name, value }) => [name, portable(value)]),
});

/** Export up to the limits, and report whether the file is complete. */
export async function exportLines(name: string, pages: AsyncIterable<object[]>): Promise<void> {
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
  download(name, lines);
  showToast(
    `Exported ${count(lines.length, "line")} to ${name}.${isWhole ? "" : " The export limit was reached. Use the command line to export more."}`,
  );
}
