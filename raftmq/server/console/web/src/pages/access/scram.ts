// Derives SCRAM verifiers (RFC 5802, section 3) in the browser, so that a new password is never sent to a node.

import type { ScramVerifier } from "../../api/schema";
import { toBase64 } from "../../text/bytes";

const ITERATIONS = 16_384;
const SALT_BYTES = 16;

const utf8 = (text: string) => new TextEncoder().encode(text);

async function verifier(password: string, bits: number): Promise<ScramVerifier> {
  const { subtle } = crypto;
  const hash = `SHA-${bits}`;
  const salt = crypto.getRandomValues(new Uint8Array(SALT_BYTES));
  const secret = await subtle.importKey("raw", utf8(password), "PBKDF2", false, ["deriveBits"]);
  const salted = await subtle.deriveBits({ name: "PBKDF2", hash, salt, iterations: ITERATIONS }, secret, bits);
  const key = await subtle.importKey("raw", salted, { name: "HMAC", hash }, false, ["sign"]);
  const clientKey = await subtle.sign("HMAC", key, utf8("Client Key"));
  return {
    mechanism: `SCRAM-${hash}`,
    salt: toBase64(salt),
    iterations: ITERATIONS,
    storedKey: toBase64(new Uint8Array(await subtle.digest(hash, clientKey))),
    serverKey: toBase64(new Uint8Array(await subtle.sign("HMAC", key, utf8("Server Key")))),
  };
}

export function verifiersOf(password: string): Promise<ScramVerifier[]> {
  if (!isSecureContext) throw new Error("Setting a password requires HTTPS. Use the command line instead.");
  return Promise.all([256, 512].map((bits) => verifier(password, bits)));
}
