// The charts of the cluster, or of one node.

import type { History } from "../../api/schema";
import { Chart, type Chosen } from "../../parts/Chart";
import { Part } from "../../parts/Page";
import { compact, percent, size, span } from "../../text/numbers";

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
  },
  { title: "Dead letters", series: { dead_letters: "in all" }, show: compact, least: 4 },
  { title: "Bytes", series: { bytes_in: "in", bytes_out: "out" }, show: (value) => `${size(value)}/s`, least: 1000 },
  { title: "Acknowledgement", series: { ack_ms: "99 % within" }, show: span, least: 10, isSparse: true },
  { title: "CPU", series: { cpu: "of a core" }, show: percent, least: 0.2 },
];

export function LastHour({ history }: { history?: History }) {
  return (
    <Part title="The last hour">
      <div className="charts">
        {CHARTS.map((chosen) => (
          <Chart key={chosen.title} chosen={chosen} history={history} />
        ))}
      </div>
    </Part>
  );
}
