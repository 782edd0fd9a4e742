// The depth and rates of a queue over the last hour.

import { useApi } from "../../api/queries";
import type { QueueSubject } from "../../api/schema";
import { Chart, type ChartSpec } from "../../parts/Chart";
import { compact } from "../../text/numbers";

const CHARTS: ChartSpec[] = [
  { title: "Depth", series: { ready: "ready", unacknowledged: "unacked" }, show: compact, least: 4 },
  {
    title: "Rates",
    series: { published_per_s: "in", acknowledged_per_s: "acked" },
    show: (value) => `${compact(value)}/s`,
    least: 4,
  },
];

export function QueueCharts({ queue }: { queue: QueueSubject }) {
  const history = useApi("Monitoring.GetHistory", { queue }, { every: 10 }).data?.history;
  return (
    <div className="charts stretched">
      {CHARTS.map((spec) => (
        <Chart key={spec.title} spec={spec} history={history} />
      ))}
    </div>
  );
}
