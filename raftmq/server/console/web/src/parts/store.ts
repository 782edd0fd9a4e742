// A value that is shared between unrelated components.

import { useSyncExternalStore } from "react";

export function createStore<T>(first: T) {
  let value = first;
  const listeners = new Set<() => void>();
  const subscribe = (listener: () => void) => {
    listeners.add(listener);
    return () => listeners.delete(listener);
  };
  return {
    useValue: () => useSyncExternalStore(subscribe, () => value),
    set: (next: T) => {
      value = next;
      for (const listener of listeners) listener();
    },
  };
}
