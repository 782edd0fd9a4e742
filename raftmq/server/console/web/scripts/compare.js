// Fails unless ../static is what the source builds.

import { mkdtempSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { build } from "vite";

const contents = (folder) =>
  new Map(readdirSync(folder).map((name) => [name, readFileSync(join(folder, name), "utf8")]));

const fresh = mkdtempSync(join(tmpdir(), "raftmq-console-"));
try {
  await build({ logLevel: "warn", build: { outDir: fresh } });
  const [built, kept] = [contents(fresh), contents("../static")];
  const differing = [...new Set([...built.keys(), ...kept.keys()])].filter(
    (name) => built.get(name) !== kept.get(name),
  );
  if (differing.length) {
    console.error(
      `raftmq/server/console/static is not what its source builds (${differing.join(", ")}): run 'make console'`,
    );
    process.exitCode = 1;
  }
} finally {
  rmSync(fresh, { recursive: true });
}
