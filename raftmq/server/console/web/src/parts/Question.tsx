// Before a deed stands what will happen. One question is open at a time, and a change of any field takes it back.

import { useMutation } from "@tanstack/react-query";
import { type MouseEvent, useEffect, useEffectEvent, useId, useRef } from "react";
import { ApiError, call, type Request } from "../api/client";
import { refresh } from "../api/queries";
import type { Plan } from "../api/schema";
import { Command } from "./Command";
import { Failure } from "./Loaded";
import { createStore } from "./store";
import { say } from "./Toast";

/** What will happen, and what does just that. `carryOut` says in a sentence what has happened. */
export interface Deed extends Pick<Plan, "summary" | "details" | "losesData" | "command"> {
  carryOut: () => Promise<string>;
}

export type Change = Request<"Plans.MakePlan">;

/** The deed that the node plans for `change`. */
export async function planned(change: Change): Promise<Deed & Plan> {
  const plan = (await call("Plans.MakePlan", change)).plan as Plan;
  return { ...plan, carryOut: async () => (await call("Plans.ApplyPlan", { planId: plan.planId })).outcome };
}

const asking = createStore("");
export const takeBack = () => asking.set("");

const isOutdated = (error: Error | null) =>
  error instanceof ApiError && ["PLAN_OUTDATED", "UNKNOWN_PLAN"].includes(error.reason);

interface Common {
  name: string;
  /** Of the button, where that is not the name. */
  label?: string;
  look?: string;
  disabled?: boolean;
  /** It asks as soon as it is there, and again whenever this is another text. */
  atOnce?: string | false;
  done?: () => void;
}

/** `about`: all that the deed depends on. */
export function Question(props: Common & { about: unknown; prepare: () => Promise<Deed> }) {
  const { name, label = name, look, disabled, atOnce, done, about, prepare } = props;
  const id = useId() + JSON.stringify(about);
  const isOpen = asking.useValue() === id;
  const plan = useMutation({ mutationFn: prepare });
  const deed = useMutation({
    mutationFn: (chosen: Deed) => chosen.carryOut(),
    onSuccess: (outcome) => {
      takeBack();
      say(outcome);
      done?.();
    },
    onError: (error) => isOutdated(error) && plan.mutate(),
    onSettled: refresh,
  });
  const ask = (event?: MouseEvent<HTMLButtonElement>) => {
    event?.preventDefault();
    if (event?.currentTarget.form?.reportValidity() === false) return;
    asking.set(id);
    deed.reset();
    plan.mutate();
  };
  const askAtOnce = useEffectEvent(ask);
  useEffect(() => (atOnce ? askAtOnce() : undefined), [atOnce]);
  const button = useRef<HTMLButtonElement>(null);
  const close = () => {
    takeBack();
    button.current?.focus();
  };
  return (
    <>
      <button type="submit" ref={button} className={look} disabled={disabled} aria-expanded={isOpen} onClick={ask}>
        {label} …
      </button>
      {isOpen && plan.isPending && <p className="question refused waiting">Finding out what would happen …</p>}
      {isOpen && plan.error && (
        <div className="question refused">
          <Failure error={plan.error} />
        </div>
      )}
      {isOpen && plan.data && (
        <Asked name={name} deed={plan.data} error={deed.error} isBusy={deed.isPending} yes={deed.mutate} no={close} />
      )}
    </>
  );
}

interface AskedProps {
  name: string;
  deed: Deed;
  error: Error | null;
  isBusy: boolean;
  yes: (deed: Deed) => void;
  no: () => void;
}

function Asked({ name, deed, error, isBusy, yes, no }: AskedProps) {
  const box = useRef<HTMLDivElement>(null);
  useEffect(() => {
    box.current?.focus({ preventScroll: true });
    box.current?.scrollIntoView({ block: "nearest" });
  }, []);
  return (
    <div
      className={deed.losesData ? "question risky" : "question"}
      role="group"
      aria-label={name}
      tabIndex={-1}
      ref={box}
    >
      <p>{deed.summary}</p>
      {deed.details.length > 0 && (
        <ul className="soft">
          {[...new Set(deed.details)].map((line) => (
            <li key={line}>{line}</li>
          ))}
        </ul>
      )}
      {isOutdated(error) ? (
        <p className="note" role="alert">
          Things have changed since you were asked, and nothing was done. This is what would happen now.
        </p>
      ) : (
        <Failure error={error} />
      )}
      <div className="actions">
        <button type="button" className="main" disabled={isBusy} onClick={() => yes(deed)}>
          {name}
        </button>
        <button type="button" className="cancel" onClick={no}>
          Cancel
        </button>
      </div>
      {deed.command && <Command text={deed.command} />}
    </div>
  );
}

/** A change that the node plans. */
export const Ask = ({ change, ...rest }: Common & { change: Change }) => (
  <Question about={change} prepare={() => planned(change)} {...rest} />
);
