// Tells Node.js and TypeScript that dist/cjs holds CommonJS, although the package consists of ES modules.

import { writeFileSync } from "node:fs";

writeFileSync("dist/cjs/package.json", JSON.stringify({ type: "commonjs" }));
