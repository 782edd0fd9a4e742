// An answer, the wait for it, or why there is none. What could not be asked for again is grey.

import type { ReactNode } from "react";
import { ApiError } from "../api/client";
import { clock } from "../text/numbers";

export function Failure({ error }: { error: Error | null }) {
  return (
    error && (
      <p className="failure sentence" role="alert">
        {error.message}
      </p>
    )
  );
}

interface Props<T> {
  query: { data: T | undefined; error: Error | null; dataUpdatedAt: number };
  children: (answer: T) => ReactNode;
}

export function Loaded<T>({ query: { data, error, dataUpdatedAt }, children }: Props<T>) {
  if (data === undefined) return error ? <Failure error={error} /> : <p className="waiting">Loading …</p>;
  const isSilent = error instanceof ApiError && error.status === 0; // the frame tells of that
  return (
    <>
      {!isSilent && <Failure error={error} />}
      {error && !isSilent && <p className="soft">As of {clock(dataUpdatedAt)}:</p>}
      <div className={error ? "loaded old" : "loaded"}>{children(data)}</div>
    </>
  );
}

/** Says which nodes or partitions an answer is without. */
export function LeftOut({ what, numbers }: { what: "node" | "partition"; numbers: number[] }) {
  if (!numbers.length) return null;
  return (
    <p className="note">
      No answer from {what}
      {numbers.length > 1 && "s"} {numbers.join(", ")}: something may be missing here.
    </p>
  );
}
