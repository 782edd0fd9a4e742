import { readFile } from "node:fs/promises";
import { Metadata, status } from "@grpc/grpc-js";
import { messageOf, RaftmqError } from "./errors.js";

/** A password or token, or a function that returns it. The client calls that again when a node rejects the last one. */
export type Secret = string | (() => string | Promise<string>);

/** Returns a secret that is read from the first line of a file. */
export function secretFile(path: string): Secret {
  return async () => (await readText(path)).split("\n", 1)[0] ?? "";
}

/** Reads a file as editors and shells save it: in UTF-8 or UTF-16, with any byte order mark and line ending. */
export async function readText(path: string): Promise<string> {
  const data = await readFile(path);
  const encoding = { fffe: "utf-16le", feff: "utf-16be" }[data.toString("hex", 0, 2)] ?? "utf-8";
  return new TextDecoder(encoding).decode(data).replace(/\r\n?/g, "\n");
}

/** Caches the authorization metadata of a client's calls. Concurrent calls share one reading of the secret. */
export class Login {
  readonly #user: string | undefined;
  readonly #secret: Secret | undefined;
  #current: Promise<Metadata> | undefined;
  wasAccepted = false;

  constructor(user: string | undefined, secret: Secret | undefined) {
    this.#user = user;
    this.#secret = secret;
  }

  /** Whether rejected credentials are worth reading again. Those that never worked are simply wrong. */
  get mayChange(): boolean {
    return this.#secret !== undefined && this.wasAccepted;
  }

  metadata(): Promise<Metadata> {
    this.#current ??= this.#read();
    return this.#current;
  }

  /** Forgets the result of `metadata`, unless it has already been replaced. */
  reject(rejected: Promise<Metadata>): void {
    if (this.#current === rejected) this.#current = undefined;
  }

  async #read(): Promise<Metadata> {
    const metadata = new Metadata();
    if (this.#secret === undefined) return metadata;
    try {
      const secret = typeof this.#secret === "function" ? await this.#secret() : this.#secret;
      if (!secret) throw new Error("it is empty");
      // gRPC's own error would quote the token.
      if (!this.#user && /[^ -~]/.test(secret)) throw new Error("a token has only printable ASCII characters");
      const basic = this.#user && Buffer.from(`${this.#user}:${secret}`).toString("base64");
      metadata.set("authorization", basic ? `Basic ${basic}` : `Bearer ${secret}`);
      return metadata;
    } catch (cause) {
      const message = `the password or token cannot be read: ${messageOf(cause)}`;
      throw new RaftmqError("UNAUTHENTICATED", status.UNAUTHENTICATED, message, { cause });
    }
  }
}
