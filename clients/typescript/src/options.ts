import { checkPositive, invalidArgument } from "./errors.js";
import type { Logger } from "./log.js";
import { type Secret, secretFile } from "./login.js";
import type { Tls } from "./tls.js";
import type { Tracing } from "./tracing.js";

/** Says how to reach a cluster. */
export interface ConnectOptions {
  /** Nodes as "host:port". One is enough, and it may be that of a load balancer. */
  addresses: readonly string[];
  /** Whether to also use the nodes that the cluster advertises, if they can be reached. The default is true. */
  discovery?: boolean;
  /**
   * The path of a PEM file from `raftmq certs client`, which is read again for each new connection, or the parts of
   * such a file. A file without a key holds only certificate authorities. The default is plain text.
   */
  tls?: string | Tls;
  /** A user and password, or else a token, log the client in. Without them, the client certificate names the user. */
  user?: string;
  password?: Secret;
  token?: Secret;
  /** The default time limit of a call, with all its retries. It is 30 seconds unless set. */
  callTimeoutMs?: number;
  /** Gets the errors of handlers and records, and those that the client recovers from. The default is the console. */
  logger?: Logger;
  /** Passes trace contexts from producers to handlers. */
  tracing?: Tracing;
  /** Cancels connecting. It has no effect afterwards. */
  signal?: AbortSignal;
}

/**
 * Reads the variables that the raftmq command reads: RAFTMQ_BOOTSTRAP, RAFTMQ_TLS and, if that is set, RAFTMQ_USER
 * with RAFTMQ_PASSWORD_FILE, or RAFTMQ_TOKEN_FILE, or RAFTMQ_TOKEN.
 */
export function optionsFromEnv(env: Record<string, string | undefined> = process.env): ConnectOptions {
  const addresses = (env.RAFTMQ_BOOTSTRAP ?? "").split(/[\s,]+/).filter(Boolean);
  const { RAFTMQ_TLS: tls, RAFTMQ_USER: user, RAFTMQ_PASSWORD_FILE: passwordFile, RAFTMQ_TOKEN_FILE: tokenFile } = env;
  if (!tls) return { addresses }; // a local cluster must not be sent the credentials of another one
  if (user) return { addresses, tls, user, password: passwordFile ? secretFile(passwordFile) : undefined };
  return { addresses, tls, token: tokenFile ? secretFile(tokenFile) : env.RAFTMQ_TOKEN || undefined };
}

export function checkOptions({ addresses, tls, user, password, token, callTimeoutMs }: ConnectOptions): void {
  if (!Array.isArray(addresses) || addresses.length === 0) {
    throw invalidArgument("addresses", "a list of at least one is required (RAFTMQ_BOOTSTRAP in the environment)");
  }
  for (const address of addresses) {
    if (!/^(\[[^\]]+\]|[^\s:/,]+):\d+$/.test(address)) {
      throw invalidArgument("addresses", `"${address}" is not of the form host:port`);
    }
  }
  if (!user !== (password === undefined)) {
    throw invalidArgument("password", "a user name and a password must be given together");
  }
  if (token !== undefined && password !== undefined) {
    throw invalidArgument("token", "cannot be combined with a password");
  }
  if ((token ?? password) !== undefined && !tls) {
    throw invalidArgument("tls", "a password or token needs TLS, because it is never sent in plain text");
  }
  checkPositive({ callTimeoutMs });
}
