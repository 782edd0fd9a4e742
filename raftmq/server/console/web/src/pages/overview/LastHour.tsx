// The charts of the last hour, for the cluster or for one node.

import type { History } from "../../api/schema";
import { Chart, type ChartSpec } from "../../parts/Chart";
import { PartialNotice } from "../../parts/Loaded";
import { Section } from "../../parts/Page";
import { compact, percent, size, span } from "../../text/numbers";

const MINUTES = [0.5, 1, 2, 5, 10, 30, 60, 120, 360, 720, 1440, 2880, 14_400, 144_000, 1_440_000];

const CHARTS: ChartSpec[] = [
  {
    title: "Records",
    series: { records_in: "in", records_out: "out" },
    show: (value) => `${compact(value)}/s`,
    least: 4,
  },
  {
    title: "Consumer lag",
    series: { lag_ms: "maximum" },
    show: (ms) => (ms ? span(ms) : "0 s"),
    least: 0,
    threshold: 60_000,
    steps: MINUTES.map((minutes) => minutes * 60_000),
  },
  { title: "Dead letters", series: { dead_letters: "total" }, show: compact, least: 4 },
  { title: "Bytes", series: { bytes_in: "in", bytes_out: "out" }, show: (value) => `${size(value)}/s`, least: 1000 },
  { title: "Produce latency", series: { ack_ms: "p99" }, show: span, least: 10, isSparse: true },
  { title: "CPU", series: { cpu: "of one core" }, show: percent, least: 0.2 },
];

/** `unreachable` lists the nodes whose data is missing. */
export function LastHour({ history, unreachable = [] }: { history?: History; unreachable?: number[] }) {
  return (
    <Section title="Last hour">
      <PartialNotice what="node" numbers={unreachable} />
      <div className="charts">
        {CHARTS.map((spec) => (
          <Chart key={spec.title} spec={spec} history={history} />
        ))}
      </div>
    </Section>
  );
}
