//! `cargo xtask console test`: tests the web console in a headless Chromium.
//!
//! The tests are in `tests/end-to-end/console`. They start `fulcrum lab`, `fulcrum dev` and a cluster with etcd
//! themselves. This module finds the browser, installs the packages that drive it, and builds the programs.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use fulcrum_test_support::process::on_path;

use crate::process;
use crate::workspace::root;
use crate::{etcd, npm, workspace};

/// Exit code if a tool is missing.
const MISSING: u8 = 3;
const BROWSERS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask console test                 run all tests, and write screenshots to target/console/pictures
  cargo xtask console test lab operations  run only these files of tests/end-to-end/console

Needs Node.js (26 or newer) with npm, and Chromium. Set FULCRUM_CHROMIUM to the path of a browser
that is not on the path. npm installs packages only into target/console. If etcd is missing, apt-get
downloads it.
Some tests depend on the speed of the machine, so run them without other load.

Exit codes: 0 success, 1 a test failed, 3 a tool is missing or its packages cannot be installed.";

#[derive(Args)]
pub(crate) struct ConsoleArgs {
    #[command(subcommand)]
    command: ConsoleCommand,
}

#[derive(Subcommand)]
enum ConsoleCommand {
    /// Play every scenario, compare the page with `fulcrum status`, and check security and accessibility
    #[command(after_help = HELP)]
    Test {
        /// The files to run, without `.test.js` [default: all]
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        /// Use the programs in this folder instead of building them
        #[arg(long, value_name = "DIR")]
        programs: Option<PathBuf>,
        /// Skip the tests of `lab` that fail on a busy machine
        #[arg(long)]
        shared_machine: bool,
    },
}

/// `cargo xtask console ...`
///
/// # Errors
/// A test file does not exist, a folder cannot be written, or the programs cannot be built.
pub(crate) fn run(args: &ConsoleArgs) -> Result<u8> {
    let ConsoleCommand::Test { names, programs, shared_machine } = &args.command;
    test(names, programs.as_deref(), *shared_machine)
}

/// Builds the programs, and runs all tests.
pub(crate) fn test_all() -> Result<u8> {
    let shared_machine = false;
    test(&[], None, shared_machine)
}

fn test(names: &[String], programs: Option<&Path>, shared_machine: bool) -> Result<u8> {
    let (tests, folder) = (root().join("tests/end-to-end/console"), root().join("target/console"));
    let files = if names.is_empty() {
        npm::test_files(&tests)?
    } else {
        names.iter().map(|name| tests.join(format!("{name}.test.js"))).collect()
    };
    for file in &files {
        ensure!(file.is_file(), "{} does not exist", file.display());
    }
    let Some(browser) = browser() else {
        eprintln!("error: Chromium is missing; install it, or set FULCRUM_CHROMIUM to its path");
        return Ok(MISSING);
    };
    let Ok(etcd) = etcd::required(root()).inspect_err(|error| eprintln!("error: {error:#}")) else {
        return Ok(MISSING);
    };
    if let Some(missing) = npm::ensure(&tests, &folder)? {
        eprintln!("error: {missing}");
        return Ok(MISSING);
    }
    let programs = match programs {
        Some(built) => built.canonicalize().with_context(|| format!("cannot open {}", built.display()))?,
        None => workspace::programs(false)?,
    };
    let pictures = folder.join("pictures");
    let code = process::run(
        Command::new("node")
            .args(["--test", "--test-concurrency=1", "--test-reporter=spec"])
            .args(files)
            .env("NODE_PATH", folder.join("node_modules"))
            .env(etcd::VARIABLE, etcd)
            .env("FULCRUM_CHROMIUM", browser)
            .env("FULCRUM_PROGRAM", programs.join("fulcrum"))
            .env("FULCRUM_SHARED_MACHINE", shared_machine.to_string())
            .env("FULCRUM_PICTURES", &pictures),
    )?;
    println!("screenshots: {}", pictures.display());
    Ok(code)
}

/// Finds Chromium.
pub(crate) fn browser() -> Option<PathBuf> {
    match std::env::var_os("FULCRUM_CHROMIUM") {
        Some(path) => Some(PathBuf::from(path)).filter(|path| path.is_file()),
        None => BROWSERS.into_iter().find_map(on_path),
    }
}
