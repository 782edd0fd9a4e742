import { createSecureContext, type SecureContext } from "node:tls";
import { invalidArgument, messageOf } from "./errors.js";
import { readText } from "./login.js";

/** TLS credentials in PEM form. Without `ca`, the certificate authorities of Node.js are trusted. */
export interface Tls {
  ca?: string | Buffer;
  /** The client certificate, followed by its intermediate certificates. */
  cert?: string | Buffer;
  key?: string | Buffer;
}

export async function loadTls(tls: string | Tls | undefined): Promise<SecureContext | undefined> {
  if (!tls) return undefined;
  try {
    return createSecureContext(typeof tls === "string" ? parseBundle(await readText(tls)) : tls);
  } catch (error) {
    throw invalidArgument("tls", `${typeof tls === "string" ? tls : "it"} cannot be used: ${messageOf(error)}`);
  }
}

/** All certificates are sent, so that a node finds the intermediate ones among them. */
function parseBundle(text: string): Tls {
  if (!text.includes("-----BEGIN CERTIFICATE-----")) throw new Error("it holds no certificate in PEM form");
  return text.includes("PRIVATE KEY-----") ? { ca: text, cert: text, key: text } : { ca: text };
}
