// The charts of the cluster, or of one node.

import type { History } from "../../api/schema";
import { Chart, type Chosen } from "../../parts/Chart";
import { LeftOut } from "../../parts/Loaded";
import { Part } from "../../parts/Page";
import { compact, percent, size, span } from "../../text/numbers";

const MINUTES = [0.5, 1, 2, 5, 10, 30, 60, 120, 360, 720, 1440, 2880, 14_400, 144_000, 1_440_000];

const CHARTS: Chosen[] = [
  {
    title: "Records",
    series: { records_in: "in", records_out: "out" },
    show: (value) => `${compact(value)}/s`,
    least: 4,
  },
  {
    title: "Consumer lag",
    series: { lag_ms: "worst" },
    show: (ms) => (ms ? span(ms) : "0 s"),
    least: 0,
    threshold: 60_000,
    steps: MINUTES.map((minutes) => minutes * 60_000),
  },
  { title: "Dead letters", series: { dead_letters: "in all" }, show: compact, least: 4 },
  { title: "Bytes", series: { bytes_in: "in", bytes_out: "out" }, show: (value) => `${size(value)}/s`, least: 1000 },
  { title: "Acknowledgement", series: { ack_ms: "99 % within" }, show: span, least: 10, isSparse: true },
  { title: "CPU", series: { cpu: "of a core" }, show: percent, least: 0.2 },
];

/** `silent`: nodes whose part is missing. */
export function LastHour({ history, silent = [] }: { history?: History; silent?: number[] }) {
  return (
    <Part title="The last hour">
      <LeftOut what="node" numbers={silent} />
      <div className="charts">
        {CHARTS.map((chosen) => (
          <Chart key={chosen.title} chosen={chosen} history={history} />
        ))}
      </div>
    </Part>
  );
}
