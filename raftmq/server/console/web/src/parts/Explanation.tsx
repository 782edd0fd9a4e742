// The node's diagnosis of a resource, with the suggested next steps.

import type { Request } from "../api/client";
import { useApi } from "../api/queries";
import type { HealthLevel } from "../api/schema";
import { Loaded } from "./Loaded";
import { Step } from "./Step";

const TONES: Partial<Record<HealthLevel, string>> = { HEALTH_LEVEL_DEGRADED: "warn", HEALTH_LEVEL_UNAVAILABLE: "bad" };

/** With `isBrief`, the evidence is omitted because the page already shows it. */
export function Explanation({ of, isBrief }: { of: Request<"Monitoring.Explain">; isBrief?: boolean }) {
  return (
    <Loaded query={useApi("Monitoring.Explain", of)}>
      {({ level, cause, evidence, steps }) => (
        <section className={`explanation is-${TONES[level] ?? "good"}`} aria-label="Diagnosis">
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
