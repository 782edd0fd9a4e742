import { createSecureContext } from "node:tls";
import { type ChannelCredentials, credentials } from "@grpc/grpc-js";
import { invalidArgument, messageOf } from "./errors.js";
import { readText } from "./login.js";

/** TLS credentials in PEM form. Without `ca`, the certificate authorities of Node.js are trusted. */
export interface Tls {
  ca?: string | Buffer;
  /** The client certificate, followed by its intermediate certificates. */
  cert?: string | Buffer;
  key?: string | Buffer;
}

export async function loadCredentials(tls: string | Tls | undefined): Promise<ChannelCredentials> {
  if (!tls) return credentials.createInsecure();
  try {
    const parts = typeof tls === "string" ? parseBundle(await readText(tls)) : tls;
    return credentials.createFromSecureContext(createSecureContext(parts));
  } catch (error) {
    throw invalidArgument("tls", `${typeof tls === "string" ? tls : "it"} cannot be used: ${messageOf(error)}`);
  }
}

/** All certificates are sent, so that a node finds the intermediate ones among them. */
function parseBundle(text: string): Tls {
  if (!text.includes("-----BEGIN CERTIFICATE-----")) throw new Error("it holds no certificate in PEM form");
  return text.includes("PRIVATE KEY-----") ? { ca: text, cert: text, key: text } : { ca: text };
}
