// Logging in at an OpenID provider. The page only carries parameters: the node checks them, and sees the tokens.

import { post } from "../api/client";
import { createStore } from "../parts/store";

const LOGGED_OUT = "raftmq-logged-out";

/** The reason why the last login failed. */
export const loginFailure = createStore<Error | null>(null);

/** Remember a logout. The provider's own session outlives it, and would let the next person in without a prompt. */
export function setLoggedOut(isOut: boolean): void {
  try {
    if (isOut) localStorage.setItem(LOGGED_OUT, "true");
    else localStorage.removeItem(LOGGED_OUT);
  } catch {
    // Without local storage, every login prompts.
  }
}

function hasLoggedOut(): boolean {
  try {
    return localStorage.getItem(LOGGED_OUT) !== null;
  } catch {
    return true;
  }
}

export async function startLogin(issuer: string): Promise<void> {
  const { url } = await post<{ url: string }>("openid/start", {
    issuer,
    redirectUrl: location.origin + location.pathname,
    page: location.hash,
    prompt: hasLoggedOut() ? "login" : "",
  });
  location.assign(url);
}

/** Complete a login if a provider has just sent the browser back, and return to the page where it began. */
export async function finishLogin(): Promise<void> {
  const query = location.search.slice(1);
  const given = new URLSearchParams(query);
  if (!given.has("state") || !(given.has("code") || given.has("error"))) return;
  const url = new URL(location.href);
  url.search = "";
  history.replaceState(null, "", url); // keeps the code out of the history
  try {
    url.hash = (await post<{ page: string }>("openid/finish", { query })).page;
    history.replaceState(null, "", url);
    setLoggedOut(false);
  } catch (error) {
    loginFailure.set(error as Error);
  }
}
