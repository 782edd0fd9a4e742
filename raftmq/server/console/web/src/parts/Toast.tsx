// What became of the last deed. It outlives the page that it was done on.

import { createStore } from "./store";

const SHOWN_MS = 8000;
const said = createStore("");
let timer: number | undefined;

export function say(text: string): void {
  said.set(text);
  clearTimeout(timer);
  timer = setTimeout(() => said.set(""), SHOWN_MS);
}

export function Toast() {
  const text = said.useValue();
  return <div role="status">{text && <p className="toast">{text}</p>}</div>;
}
