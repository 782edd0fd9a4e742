// Builds ../static. Names have no hashes, and each library has a file of its own: a change of the page changes few files.

import { defineConfig } from "vite";

const library = (name, packages) => ({ name, test: new RegExp(`node_modules/(${packages})/`) });

export default defineConfig({
  base: "./",
  plugins: [
    {
      // The page is served at the root, or at a proxy's path, and its files below "static".
      name: "static-paths",
      transformIndexHtml: { order: "post", handler: (page) => page.replaceAll('="./', '="static/') },
    },
  ],
  build: {
    outDir: "../static",
    emptyOutDir: true,
    assetsInlineLimit: 0,
    cssCodeSplit: false,
    modulePreload: { polyfill: false },
    license: { fileName: "LICENSES.txt" },
    rolldownOptions: {
      onLog: (level, log, handle) => (log.code === "MODULE_LEVEL_DIRECTIVE" ? undefined : handle(level, log)),
      output: {
        entryFileNames: "console.js",
        chunkFileNames: "[name].js",
        assetFileNames: "[name][extname]",
        codeSplitting: {
          groups: [
            library("react", "react|react-dom|scheduler"),
            library("router", "react-router"),
            library("tanstack", "@tanstack"),
            library("uplot", "uplot"),
            library("dagre", "@dagrejs"),
            library("libraries", "[^/]+"),
          ],
        },
      },
    },
  },
});
