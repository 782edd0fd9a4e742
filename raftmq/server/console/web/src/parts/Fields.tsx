// Labelled form fields.

import { type ComponentProps, type ReactNode, useEffect, useEffectEvent, useId, useState } from "react";
import { headersError } from "../text/bytes";
import { useUrl } from "./url";

interface Field {
  label: string;
  value: string;
  set: (value: string) => void;
}

function Labelled({ label, children }: { label: string; children: (id: string) => ReactNode }) {
  const id = useId();
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      {children(id)}
    </div>
  );
}

export function Input({ label, set, ...rest }: Field & ComponentProps<"input">) {
  return (
    <Labelled label={label}>
      {(id) => (
        <input id={id} autoComplete="off" spellCheck={false} onChange={(event) => set(event.target.value)} {...rest} />
      )}
    </Labelled>
  );
}

export function TextArea({ label, set, ...rest }: Field & ComponentProps<"textarea">) {
  return (
    <Labelled label={label}>
      {(id) => <textarea id={id} spellCheck={false} onChange={(event) => set(event.target.value)} {...rest} />}
    </Labelled>
  );
}

/** A field for headers, one NAME=VALUE per line. Its form is invalid while it has any other line. */
export function HeadersInput(props: Field & { rows: number }) {
  const error = headersError(props.value);
  return (
    <div>
      <TextArea
        placeholder="name=value, one per line"
        ref={(field) => field?.setCustomValidity(error)}
        aria-invalid={Boolean(error)}
        {...props}
      />
      {error && <small className="warn">{error}</small>}
    </div>
  );
}

/** A value, or a value and its label. */
type Choice = string | number | [value: string, text: string];

export function Select({ label, set, choices, ...rest }: Field & { choices: Choice[] } & ComponentProps<"select">) {
  const pairs = choices.map((choice) => (Array.isArray(choice) ? choice : [String(choice), String(choice)]));
  return (
    <Labelled label={label}>
      {(id) => (
        <select id={id} onChange={(event) => set(event.target.value)} {...rest}>
          {pairs.map(([value, text]) => (
            <option key={value} value={value}>
              {text}
            </option>
          ))}
        </select>
      )}
    </Labelled>
  );
}

/**
 * A form that the browser never submits. Its button opens a confirmation instead. Esc asks before it discards an edited
 * form.
 */
export const Form = (props: ComponentProps<"form">) => (
  <form
    className="stack"
    onSubmit={(event) => event.preventDefault()}
    onInput={({ currentTarget }) => currentTarget.toggleAttribute("data-edited", true)}
    {...props}
  />
);

/** Hold the state of a form. `field("name")` returns the props of one input. */
export function useFields<T extends Record<string, string>>(first: T) {
  const [values, setValues] = useState(first);
  const field = (name: keyof T) => ({
    value: values[name] as string,
    set: (value: string) => setValues((before) => ({ ...before, [name]: value })),
  });
  return [values, field] as const;
}

const TYPING_MS = 250;

/** Return `value` once it has stopped changing, so that not every keystroke sends a request. */
export function useDebounced<T>(value: T): T {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), TYPING_MS);
    return () => clearTimeout(timer);
  }, [value]);
  return settled;
}

/** A field stored in the URL parameter `name`. Changing it removes the parameters in `resets`. */
export function Filter({ name, label, resets = [] }: { name: string; label: string; resets?: string[] }) {
  const url = useUrl();
  const [typed, setTyped] = useState<string>();
  const commit = () => {
    if (typed === undefined) return;
    url.set({ ...Object.fromEntries(resets.map((other) => [other, undefined])), [name]: typed || undefined });
    setTyped(undefined);
  };
  const commitLater = useEffectEvent(commit);
  useEffect(() => {
    const timer = typed === undefined ? undefined : setTimeout(commitLater, TYPING_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  return <Input type="search" label={label} value={typed ?? url.get(name) ?? ""} set={setTyped} onBlur={commit} />;
}
