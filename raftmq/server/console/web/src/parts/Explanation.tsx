// Why something is as it is, as old as the numbers beside it.

import type { Request } from "../api/client";
import { useAnswer } from "../api/queries";
import type { HealthLevel } from "../api/schema";
import { Loaded } from "./Loaded";
import { Step } from "./Step";

const MOODS: Partial<Record<HealthLevel, string>> = { HEALTH_LEVEL_DEGRADED: "warn", HEALTH_LEVEL_UNAVAILABLE: "bad" };

/** `isBrief`: without the evidence, which the page shows itself. */
export function Explanation({ of, isBrief }: { of: Request<"Monitoring.Explain">; isBrief?: boolean }) {
  return (
    <Loaded query={useAnswer("Monitoring.Explain", of)}>
      {({ level, cause, evidence, steps }) => (
        <section className={`explanation is-${MOODS[level] ?? "good"}`} aria-label="How it is, and why">
          <strong className="sentence">{cause}</strong>
          {!isBrief && evidence.length > 0 && (
            <ul className="soft">
              {[...new Set(evidence)].map((line) => (
                <li key={line}>{line}</li>
              ))}
            </ul>
          )}
          {steps.map((step) => (
            <Step key={step.text} step={step} />
          ))}
        </section>
      )}
    </Loaded>
  );
}
