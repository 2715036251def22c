//! `cargo xtask clients`: installs, lints, builds and tests the client packages, the examples and the tutorial.
//!
//! The command builds the packages and then runs their tests, in parallel if the machine has enough cores. [`survival`]
//! runs last and alone, because no call of it may miss its deadline.
//! `internals/packages.md` describes the tests that the packages share.

pub(crate) mod released;
mod survival;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use fulcrum_test_support::process::search_path;
use fulcrum_test_support::skip;

use crate::chaos::PORCUPINE;
use crate::etcd::{self, Etcd};
use crate::process::{run_silently, succeeds};
use crate::python::{self, Python};
use crate::report::{Report, measured};
use crate::workspace::{self, VERSION, cargo, root};
use crate::{go, npm};

/// Exit code if a tool is missing.
const MISSING: u8 = 3;
/// Most scripts run a client beside whole unoptimised clusters. With fewer cores, their nodes miss heartbeats.
const CORES_PER_SCRIPT: usize = 2;
pub(crate) const OUT: &str = "target/clients";
const PYTHON: &str = "clients/python";
const TYPESCRIPT: &str = "clients/typescript";
const GO: &str = "clients/go";
pub(crate) const INTEROP: &str = "tests/end-to-end/interop";

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask clients                             all parts
  cargo xtask clients python documents            only these parts
  cargo xtask clients survival --survive-for 150  run beyond the retention of idempotency keys
  cargo xtask clients try --long                  10 runs of each planted bug, and 20 of each example

Needs python3 (3.15 or newer), and Node.js (26 or newer) with npm. The tools and the built packages
go into target/clients and clients/typescript/node_modules. If etcd is missing, apt-get downloads it.
The part `go` needs Go (1.27 or newer) and a C compiler. Without Go, the other parts still run.
`cargo test` runs the scenarios of the Rust package.

Exit codes: 0 success, 1 a check failed, 3 a tool is missing or its packages cannot be installed.";

#[derive(Args, Default)]
pub(crate) struct ClientsArgs {
    /// The parts to run [default: all]
    #[arg(value_enum, value_name = "PART")]
    parts: Vec<Part>,
    /// Use the programs that `cargo test` has built in this folder, and do not run cargo
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Repeat the faults of `survival` for at least this many seconds
    #[arg(long, default_value_t = 0, value_name = "SECONDS")]
    survive_for: u64,
    /// Let the part `try` measure its detection rates, false alarms and times
    #[arg(long)]
    long: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Lints, types, tests and examples of the Python package
    Python,
    /// Types, tests and examples of the TypeScript package
    Typescript,
    /// The generated code, tests and examples of the Go package, and the tests of Porcupine
    Go,
    /// The commands and the code of the README, the tutorial, and the guides for other languages and for moving data
    Documents,
    /// The installation of all four packages from a Git URL
    Install,
    /// The style of the protocol buffers
    Protos,
    /// The workloads of all packages during faults, and the Rust examples
    Survival,
    /// The bugs that `fulcrum try` must find, in programs of three languages
    Try,
}

impl ClientsArgs {
    fn has_any(&self, parts: &[Part]) -> bool {
        self.parts.is_empty() || parts.iter().any(|part| self.parts.contains(part))
    }
}

/// Shell commands that run one after the other, in a folder of the repository.
struct Script {
    name: &'static str,
    folder: &'static str,
    commands: String,
}

/// The environment of all scripts.
struct Shell {
    /// The folder for tools, built packages and the cluster. Scripts have it in `$OUT`.
    out: PathBuf,
    /// Starts with the folders of Fulcrum's programs and of the installed tools.
    path: OsString,
    /// The repository that has the packages.
    source: PathBuf,
}

impl Shell {
    fn new(out: PathBuf, programs: &Path) -> Result<Self> {
        let own = [programs.to_owned(), out.join("venv/bin"), out.join("buf/node_modules/.bin")];
        Ok(Self { out, path: std::env::join_paths(own.into_iter().chain(search_path()))?, source: root().to_owned() })
    }

    fn command(&self, folder: &str, commands: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-exc", commands]).current_dir(self.source.join(folder));
        command.env("PATH", &self.path).env("OUT", &self.out).env("GOFLAGS", go::FLAGS);
        command.env_remove("FULCRUM_ROUTER");
        command.envs(fulcrum_test_support::etcd::find().map(|program| (etcd::VARIABLE, program)));
        command
    }

    /// Runs as many scripts at a time as the cores allow. Each becomes a step of the report.
    fn run(&self, report: &mut Report, scripts: &[Script]) -> Result<()> {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let at_once = (cores / CORES_PER_SCRIPT).max(1);
        scripts.chunks(at_once).try_for_each(|batch| self.run_in_parallel(report, batch))
    }

    fn run_in_parallel(&self, report: &mut Report, scripts: &[Script]) -> Result<()> {
        thread::scope(|scope| {
            let commands = scripts.iter().map(|script| self.command(script.folder, &script.commands));
            let running: Vec<_> =
                commands.map(|command| scope.spawn(move || measured(|| run_silently(command)))).collect();
            scripts.iter().zip(running).try_for_each(|(script, thread)| {
                let (result, took) = thread.join().ok().context("the thread of the script panicked")?;
                report.measured_step(script.name, || {
                    let code = result.map(|(code, output)| {
                        print!("{output}");
                        code
                    });
                    (code, took)
                })
            })
        })
    }
}

/// `cargo xtask clients ...`
///
/// # Errors
/// A folder cannot be written, or the programs cannot be built.
pub(crate) fn run(args: &ClientsArgs) -> Result<u8> {
    let out = root().join(OUT);
    if let Some(missing) = install_tools(args, &out)? {
        eprintln!("error: {missing}");
        return Ok(MISSING);
    }
    let without_go = if args.has_any(&NEED_GO) { go::missing(&[GO, PORCUPINE]) } else { None };
    if let Some(reason) = &without_go {
        skip::check("go", reason)?;
        if args.parts == [Part::Go] {
            return Ok(MISSING);
        }
    }
    let has_go = without_go.is_none();

    // The tests of `sqlite_copy.py` and `from_etcd.py` start etcd, and are skipped without it.
    if args.has_any(&[Part::Python, Part::Documents]) {
        etcd::ensure(root())?;
    }
    let programs = programs(args)?;
    let shell = Shell::new(out, &programs)?;
    let mut report = Report::new("clients");
    shell.run(&mut report, &builds(args, has_go))?;
    shell.run(&mut report, &tests(args, has_go))?;
    if args.has_any(&[Part::Survival]) {
        let at_least = Duration::from_secs(args.survive_for);
        report.step("survival", || survival::run(&shell, programs, at_least, has_go).map(|()| 0))?;
    }
    Ok(report.finish())
}

/// `cargo xtask clients try --long`
pub(crate) fn prove_try() -> Result<u8> {
    run(&ClientsArgs { parts: vec![Part::Try], long: true, ..ClientsArgs::default() })
}

/// Builds the wheel and the npm package, and returns their paths.
pub(crate) fn packages() -> Result<[PathBuf; 2]> {
    let out = root().join(OUT);
    let args = ClientsArgs { parts: vec![Part::Python, Part::Typescript], ..ClientsArgs::default() };
    if let Some(missing) = install_tools(&args, &out)? {
        bail!(missing);
    }
    let mut report = Report::new("clients");
    let has_go = false;
    Shell::new(out.clone(), &workspace::target())?.run(&mut report, &builds(&args, has_go))?;
    ensure!(report.finish() == 0, "cannot build the client packages; see the output above");
    let names = [format!("wheel/fulcrum_client-{VERSION}-py3-none-any.whl"), format!("fulcrum-client-{VERSION}.tgz")];
    Ok(names.map(|name| out.join(name)))
}

const NEED_PYTHON: [Part; 5] = [Part::Python, Part::Documents, Part::Install, Part::Survival, Part::Try];
const NEED_TYPESCRIPT: [Part; 3] = [Part::Typescript, Part::Survival, Part::Try];
const NEED_GO: [Part; 4] = [Part::Go, Part::Install, Part::Survival, Part::Try];
const NEED_BUF: [Part; 3] = [Part::Go, Part::Documents, Part::Protos];

/// Installs the tools of the selected parts. Returns a message if this machine lacks one.
fn install_tools(args: &ClientsArgs, out: &Path) -> Result<Option<String>> {
    let (python, typescript, buf) = thread::scope(|scope| {
        let node = |parts: &[Part], pinned: &str, folder: PathBuf| {
            let is_needed = args.has_any(parts);
            let pinned = root().join(pinned);
            scope.spawn(move || if is_needed { npm::ensure(&pinned, &folder) } else { Ok(None) })
        };
        let typescript = node(&NEED_TYPESCRIPT, TYPESCRIPT, root().join(TYPESCRIPT));
        let buf = node(&NEED_BUF, INTEROP, out.join("buf"));
        let requirements = root().join(PYTHON).join("requirements-dev.txt");
        (args.has_any(&NEED_PYTHON).then(|| python::ensure(out, &requirements)), typescript.join(), buf.join())
    });
    if let Some(Python::Missing(reason)) = python.transpose()? {
        return Ok(Some(reason));
    }
    for installed in [typescript, buf] {
        if let Some(reason) = installed.ok().context("the thread that runs npm panicked")?? {
            return Ok(Some(reason));
        }
    }
    if args.has_any(&[Part::Survival])
        && let Etcd::LeftOut(reason) = etcd::ensure(root())?
    {
        return Ok(Some(format!("etcd is missing: {reason}")));
    }
    Ok(None)
}

/// Returns the folder of the programs, which has the Rust examples in its folder `examples`.
fn programs(args: &ClientsArgs) -> Result<PathBuf> {
    if let Some(built) = &args.programs {
        return built.canonicalize().with_context(|| format!("cannot open {}", built.display()));
    }
    if args.has_any(&[Part::Survival]) || args.long {
        succeeds(&mut cargo(&["build", "--locked", "--package", "fulcrum-client", "--examples"]))?;
    }
    if args.parts == [Part::Protos] { Ok(workspace::target()) } else { workspace::programs(false) }
}

fn script(is_selected: bool, name: &'static str, folder: &'static str, commands: &[&str]) -> Option<Script> {
    is_selected.then(|| Script { name, folder, commands: commands.join("\n") })
}

/// The scripts that build the packages. The Python tests use the installed wheel, so they notice a file that it lacks.
fn builds(args: &ClientsArgs, has_go: bool) -> Vec<Script> {
    let wheel = [
        "rm -rf \"$OUT/wheel\"",
        "export PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1",
        "pip wheel --no-deps --wheel-dir \"$OUT/wheel\" .",
        "pip install --force-reinstall --no-compile \"$OUT\"/wheel/*.whl",
    ];
    let tarball = ["npm run --silent build", "npm pack --silent --ignore-scripts --pack-destination \"$OUT\""];
    let scripts = [
        script(args.has_any(&NEED_PYTHON), "python: build", PYTHON, &wheel),
        script(args.has_any(&NEED_TYPESCRIPT), "typescript: build", TYPESCRIPT, &tarball),
        script(has_go && args.has_any(&NEED_GO), "go: build", GO, &["go test -c -o \"$OUT/go.test\""]),
    ];
    scripts.into_iter().flatten().collect()
}

/// The scripts that test the packages, the documents and the protocol buffers.
fn tests(args: &ClientsArgs, has_go: bool) -> Vec<Script> {
    let has = |part| args.has_any(&[part]);
    let lints = ["ruff check . ../../examples/python", "ruff format --check . ../../examples/python", "mypy"];
    let go_lints =
        ["test -z \"$(gofmt -l . ../../tests/chaos/porcupine ../../tests/end-to-end/try)\"", "./generate.sh --check"];
    let go_tests = ["\"$OUT/go.test\" -test.parallel 8 -test.timeout 10m"];
    let proof =
        format!("./prove.py {} {}", if args.long { "" } else { "--quick" }, if has_go { "" } else { "--skip .go" });
    let scripts = [
        script(has(Part::Python), "python: lints and types", PYTHON, &lints),
        // Many of these tests wait for a timer, so three processes share them.
        script(has(Part::Python), "python: faults", PYTHON, &["pytest tests/test_faults.py"]),
        script(has(Part::Python), "python: examples", PYTHON, &["pytest tests/test_examples.py"]),
        script(has(Part::Python), "python: other tests", PYTHON, &["pytest -k 'not (test_faults or test_examples)'"]),
        script(has(Part::Typescript), "typescript: tests", TYPESCRIPT, &["npm run -s lint", "npm test -s"]),
        script(has_go && has(Part::Go), "go: format and generated code", GO, &go_lints),
        script(has_go && has(Part::Go), "go: tests", GO, &go_tests),
        script(has_go && has(Part::Go), "go: porcupine", PORCUPINE, &["go test -count 1"]),
        script(has(Part::Documents), "documents", INTEROP, &["pytest -q -ra -p no:cacheprovider"]),
        script(has(Part::Try), "try", "tests/end-to-end/try", &[&proof]),
        script(has(Part::Install), "install: pip", "clients", &["./install-from-git.sh pip"]),
        script(has(Part::Install), "install: npm", "clients", &["./install-from-git.sh npm"]),
        script(has(Part::Install), "install: cargo", "clients", &["./install-from-git.sh cargo"]),
        script(has_go && has(Part::Install), "install: go", "clients", &["./install-from-git.sh go"]),
        script(has(Part::Protos), "protos", ".", &["buf lint common/proto"]),
    ];
    scripts.into_iter().flatten().collect()
}
