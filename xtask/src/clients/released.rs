//! Runs the scenarios of a release's client packages against today's servers.
//!
//! The packages, their runners and `scenarios.json` all come from the release's commit. Three runners start the
//! `fulcrum dev` on the path. That of Rust gets a cluster of processes, before and after the upgrade is finalized.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::skip;
use fulcrum_test_support::wait::{TIMEOUT, until};

use super::{ClientsArgs, GO, PYTHON, Part, Shell, TYPESCRIPT, builds, script};
use crate::process::{self, succeeds};
use crate::python::{self, Python};
use crate::release::list::Released;
use crate::report::Report;
use crate::workspace::{self, cargo, root, target};
use crate::{cluster, go, npm};

/// The test program that connects the release's Rust runner to a cluster of processes.
const RUST_MAIN: &str = "tests/end-to-end/upgrade/scenarios.rs";

/// Adds the steps of all four packages to the report.
pub(crate) fn test(report: &mut Report, release: &Released) -> Result<()> {
    let source = release.source()?;
    let out = source.with_file_name("clients");
    let programs = workspace::programs(false)?;
    for (name, is_finalized) in [("rust: scenarios before finalizing", false), ("rust: scenarios afterwards", true)] {
        report.step(name, || rust(release, &programs, &out.join("cluster"), is_finalized))?;
    }

    if let Python::Missing(reason) = python::ensure(&out, &source.join(PYTHON).join("requirements-dev.txt"))? {
        bail!(reason);
    }
    if let Some(reason) = npm::ensure(&source.join(TYPESCRIPT), &source.join(TYPESCRIPT))? {
        bail!(reason);
    }
    let without_go = go::missing(&[&source.join(GO).to_string_lossy()]);
    if let Some(reason) = &without_go {
        skip::check("go", reason)?;
    }
    let has_go = without_go.is_none();

    let shell = Shell { source, ..Shell::new(out, &programs)? };
    let packages = ClientsArgs { parts: vec![Part::Python, Part::Typescript, Part::Go], ..ClientsArgs::default() };
    shell.run(report, &builds(&packages, has_go))?;

    let node = ["node --test-reporter=spec build/clients/typescript/test/scenarios.test.js"];
    // Go also succeeds if no test has that name.
    let go = [
        "\"$OUT/go.test\" -test.v -test.run '^TestScenarios$' -test.parallel 8 | tee \"$OUT/go.log\"",
        "grep -q '^--- PASS: TestScenarios' \"$OUT/go.log\"",
    ];
    let scripts = [
        script(true, "python: scenarios", PYTHON, &["pytest tests/test_scenarios.py"]),
        script(true, "typescript: scenarios", TYPESCRIPT, &node),
        script(has_go, "go: scenarios", GO, &go),
    ];
    shell.run(report, &Vec::from_iter(scripts.into_iter().flatten()))
}

/// Runs the Rust scenarios against a cluster that the release has created, and that now runs `programs`.
fn rust(release: &Released, programs: &Path, folder: &Path, is_finalized: bool) -> Result<u8> {
    let package = release.source()?.join("clients/rust");
    fs::copy(root().join(RUST_MAIN), package.join("tests/scenarios.rs"))
        .with_context(|| format!("cannot copy {RUST_MAIN} to {}", package.display()))?;
    // With the workspace's settings and build folder, Cargo can reuse the libraries that both releases have.
    let test = || {
        let mut test = cargo(&["test", "--locked", "--test=scenarios", "--manifest-path"]);
        test.arg(package.join("Cargo.toml")).arg("--target-dir").arg(target());
        test
    };
    succeeds(test().arg("--no-run"))?;

    let mut cluster = cluster::start(folder, release.programs()?, 1)?;
    for member in cluster.members().into_iter().filter(|member| *member != Member::Etcd) {
        cluster.kill(member);
        cluster.config_mut(member).program = programs.join(member.program());
    }
    cluster::repair(&mut cluster)?;
    let router = cluster.config(Member::Router(1)).address();
    if is_finalized {
        let mut finalize = Command::new(programs.join("fulcrum"));
        finalize.args(["--router", router, "upgrade", "finalize"]);
        // The killed processes stay registered until their leases end.
        let is_done = || finalize.output().is_ok_and(|output| output.status.success());
        until(TIMEOUT, is_done).context("cannot finalize the upgrade")?;
    }
    process::run(test().env("FULCRUM_ROUTER", router))
}
