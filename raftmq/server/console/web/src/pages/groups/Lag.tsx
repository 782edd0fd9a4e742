// The age of the oldest record that a group has not consumed.

import { span } from "../../text/numbers";

const LONG_MS = 60e3;

export function LagTime({ records, ms }: { records?: string; ms: number }) {
  return Number(records) ? <span className={ms >= LONG_MS ? "warn" : undefined}>{span(ms)}</span> : "–";
}
