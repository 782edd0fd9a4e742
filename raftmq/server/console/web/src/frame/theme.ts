// Light or dark: as the system has it, or as somebody has chosen in this browser.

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
    // A browser that keeps nothing: it holds for this page.
  }
}

export function restoreTheme(): void {
  try {
    setTheme(localStorage.getItem(KEY) ?? "");
  } catch {
    // As above.
  }
}

function subscribe(listener: () => void) {
  dark.addEventListener("change", listener);
  return () => dark.removeEventListener("change", listener);
}

export function useScheme(): string {
  const ofSystem = useSyncExternalStore(subscribe, () => (dark.matches ? "dark" : "light"));
  return chosen.useValue() || ofSystem;
}
