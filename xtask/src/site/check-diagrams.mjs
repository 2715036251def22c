// check-diagrams.mjs LIBRARY DOCUMENT...: parses each Mermaid diagram, and prints the syntax errors.
import { readFileSync } from "node:fs";
import { runInThisContext } from "node:vm";

const [library, ...documents] = process.argv.slice(2);
// The parser draws nothing, but its sanitizer of labels loads only if it finds a window.
globalThis.window = { document: { nodeType: 9, createElement: () => ({}) }, Element: class {}, addEventListener() {} };
runInThisContext(readFileSync(library, "utf8"));

for (const path of documents) {
  const text = readFileSync(path, "utf8");
  for (const { 1: diagram, index } of text.matchAll(/^ *```mermaid\n(.*?)```/gms)) {
    await mermaid.parse(diagram).catch((error) => {
      console.error(`${path}:${text.slice(0, index).split("\n").length}: ${error.message}`);
      process.exitCode = 1;
    });
  }
}
