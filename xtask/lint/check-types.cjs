// Does what `tsc --checkJs --strict` does, but reports only errors in the given files, and none in their imports.
// `cargo xtask lint` sets PAGES to the folders of the web pages. The server merges them into one.

const path = require("node:path");
const ts = require("typescript");

const files = process.argv.slice(2);
const options = {
  allowJs: true,
  checkJs: true,
  strict: true,
  noEmit: true,
  target: ts.ScriptTarget.ESNext,
  module: ts.ModuleKind.Preserve,
  rootDirs: process.env.PAGES.split(":").map((folder) => path.resolve(folder)),
  types: [],
};

const host = ts.createCompilerHost(options);
const program = ts.createProgram(files, options, host);
const errors = files.flatMap((file) => ts.getPreEmitDiagnostics(program, program.getSourceFile(file)));
process.stdout.write(ts.formatDiagnostics(errors, host));
process.exitCode = errors.length > 0 ? 1 : 0;
