// The light or dark theme. It follows the system unless the user has chosen one.

import { useSyncExternalStore } from "react";
import { createStore } from "../parts/store";

const KEY = "raftmq-theme";
const dark = matchMedia("(prefers-color-scheme: dark)");
const chosen = createStore("");

export function setTheme(theme: string): void {
  document.documentElement.dataset.theme = theme;
  chosen.set(theme);
  try {
    localStorage.setItem(KEY, theme);
  } catch {
    // Without local storage, the choice lasts until the page is reloaded.
  }
}

export function restoreTheme(): void {
  try {
    setTheme(localStorage.getItem(KEY) ?? "");
  } catch {
    // Without local storage, the system's theme applies.
  }
}

function subscribe(listener: () => void) {
  dark.addEventListener("change", listener);
  return () => dark.removeEventListener("change", listener);
}

export function useScheme(): string {
  const system = useSyncExternalStore(subscribe, () => (dark.matches ? "dark" : "light"));
  return chosen.useValue() || system;
}
