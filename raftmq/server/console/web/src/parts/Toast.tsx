// A short message with the outcome of the last action. It survives navigation.

import { createStore } from "./store";

const SHOWN_MS = 8000;
const message = createStore("");
let timer: number | undefined;

export function showToast(text: string): void {
  message.set(text);
  clearTimeout(timer);
  timer = setTimeout(() => message.set(""), SHOWN_MS);
}

export function Toast() {
  const text = message.useValue();
  return <div role="status">{text && <p className="toast">{text}</p>}</div>;
}
