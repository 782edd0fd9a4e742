// Confirmations that describe an action before it runs. Only one is open at a time, and editing a field closes it.

import { useMutation } from "@tanstack/react-query";
import { type MouseEvent, useEffect, useEffectEvent, useId, useRef } from "react";
import { ApiError, call, type Request } from "../api/client";
import { refresh, useIsReadOnly } from "../api/queries";
import type { Plan } from "../api/schema";
import { Command } from "./Command";
import { Failure } from "./Loaded";
import { createStore } from "./store";
import { showToast } from "./Toast";

/** The description of an action. `run` performs it, and returns a sentence about the outcome. */
export interface Action extends Pick<Plan, "summary" | "details" | "losesData" | "command"> {
  run: () => Promise<string>;
}

export type Change = Request<"Plans.MakePlan">;

/** Ask the node to plan `change`, and return the action that applies the plan. */
export async function planned(change: Change): Promise<Action & Plan> {
  const plan = (await call("Plans.MakePlan", change)).plan as Plan;
  return { ...plan, run: async () => (await call("Plans.ApplyPlan", { planId: plan.planId })).outcome };
}

const openId = createStore("");
export const dismiss = () => openId.set("");

const isOutdated = (error: Error | null) =>
  error instanceof ApiError && ["PLAN_OUTDATED", "UNKNOWN_PLAN"].includes(error.reason);

interface Common {
  name: string;
  /** The button's label, if it differs from the name. */
  label?: string;
  className?: string;
  disabled?: boolean;
  /** Whether the action needs no permission, so that even a read-only user may take it. */
  needsNoPermission?: boolean;
  /** Open the confirmation immediately, and again whenever this value changes. */
  autoOpen?: string | false;
  done?: () => void;
}

/** A button with a confirmation. `about` must contain everything that the action depends on. */
export function ConfirmButton(props: Common & { about: unknown; prepare: () => Promise<Action> }) {
  const { name, label = name, className, disabled, autoOpen, done, about, prepare } = props;
  const isForbidden = useIsReadOnly() && !props.needsNoPermission;
  const id = useId() + JSON.stringify(about);
  const isOpen = openId.useValue() === id;
  const plan = useMutation({ mutationFn: prepare });
  const action = useMutation({
    mutationFn: (chosen: Action) => chosen.run(),
    onSuccess: (outcome) => {
      dismiss();
      button.current?.form?.removeAttribute("data-edited");
      showToast(outcome);
      done?.();
    },
    onError: (error) => isOutdated(error) && plan.mutate(),
    onSettled: refresh,
  });
  const ask = (event?: MouseEvent<HTMLButtonElement>) => {
    event?.preventDefault();
    if (event?.currentTarget.form?.reportValidity() === false) return;
    openId.set(id);
    action.reset();
    plan.mutate();
  };
  const openNow = useEffectEvent(ask);
  useEffect(() => (autoOpen ? openNow() : undefined), [autoOpen]);
  const button = useRef<HTMLButtonElement>(null);
  const close = () => {
    dismiss();
    button.current?.focus();
  };
  return (
    <>
      <button
        type="submit"
        ref={button}
        className={className}
        disabled={disabled || isForbidden}
        title={isForbidden ? "Your account is read-only." : undefined}
        aria-expanded={isOpen}
        onClick={ask}
      >
        {label} …
      </button>
      {isOpen && plan.isPending && <p className="confirmation plain waiting">Preparing the plan …</p>}
      {isOpen && plan.error && (
        <div className="confirmation plain">
          <Failure error={plan.error} />
        </div>
      )}
      {isOpen && plan.data && (
        <Confirmation
          name={name}
          action={plan.data}
          error={action.error}
          isBusy={action.isPending}
          yes={action.mutate}
          no={close}
        />
      )}
    </>
  );
}

interface ConfirmationProps {
  name: string;
  action: Action;
  error: Error | null;
  isBusy: boolean;
  yes: (action: Action) => void;
  no: () => void;
}

function Confirmation({ name, action, error, isBusy, yes, no }: ConfirmationProps) {
  const box = useRef<HTMLDivElement>(null);
  useEffect(() => {
    box.current?.focus({ preventScroll: true });
    box.current?.scrollIntoView({ block: "nearest" });
  }, []);
  return (
    <div
      className={action.losesData ? "confirmation risky" : "confirmation"}
      role="group"
      aria-label={name}
      tabIndex={-1}
      ref={box}
    >
      <p>{action.summary}</p>
      {action.details.length > 0 && (
        <ul className="soft">
          {[...new Set(action.details)].map((line) => (
            <li key={line}>{line}</li>
          ))}
        </ul>
      )}
      {isOutdated(error) ? (
        <p className="note" role="alert">
          The plan was out of date, so nothing was changed. Review the updated plan.
        </p>
      ) : (
        <Failure error={error} />
      )}
      <div className="actions">
        <button type="button" className="main" disabled={isBusy} onClick={() => yes(action)}>
          {name}
        </button>
        <button type="button" className="cancel" onClick={no}>
          Cancel
        </button>
      </div>
      {action.command && <Command text={action.command} />}
    </div>
  );
}

/** A button for a change that the node plans. */
export const PlanButton = ({ change, ...rest }: Common & { change: Change }) => (
  <ConfirmButton about={change} prepare={() => planned(change)} {...rest} />
);
