//! `cargo xtask image`: builds the image of `deploy/Dockerfile` with docker.
//!
//! The image gets two tags: the version, and the version with the commit (and `-dirty` if the working tree has
//! changes). If docker cannot pull the base image, debootstrap builds one from Debian's packages, under the same name.
//! This needs root. If docker cannot pull the image with the Rust compiler, use `--binaries` with programs that are
//! already built.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use clap::Args;
use fulcrum_test_support::process::on_path;

use crate::debian_fetch::{self, Package, Tools};
use crate::process::{self, succeeds};
use crate::workspace::{VERSION, root};

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask image                             compile in the image rust:1.100.1-bookworm
  cargo xtask image --binaries target/release   use programs that are already built
  cargo xtask image --repository registry:5000/fulcrum

Needs docker. DOCKER_HOST selects the daemon. If debian:bookworm-slim cannot be pulled, debootstrap
builds it, which needs root.";

pub(crate) const PROGRAMS: [&str; 4] = ["fulcrum", "fulcrum-shard-node", "fulcrum-router", "fulcrum-coordinator"];
const RUNTIME: &str = "debian:bookworm-slim";
const AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";
const RELEASE: &str = "bookworm";
const DEBOOTSTRAP: Package = Package { name: "debootstrap", program: "usr/sbin/debootstrap" };

#[derive(Args)]
pub(crate) struct ImageArgs {
    /// Folder with the four programs, built for Debian 12 or older. By default, docker compiles them
    #[arg(long, value_name = "DIR")]
    binaries: Option<PathBuf>,
    /// Name of the image, without a tag
    #[arg(long, default_value = "fulcrum", value_name = "NAME")]
    repository: String,
}

/// `cargo xtask image`
pub(crate) fn run(args: &ImageArgs) -> Result<u8> {
    build(&args.repository, args.binaries.as_deref())
}

/// Builds the image, and returns the exit code of docker. Without `binaries`, docker compiles the programs.
pub(crate) fn build(repository: &str, binaries: Option<&Path>) -> Result<u8> {
    let folder = root().join("target/deploy");
    ensure_docker()?;
    ensure_runtime(&folder)?;
    let (version, revision) = (VERSION, revision()?);
    let tags = tags(repository, version, &revision);
    let mut build = docker(&["build", "--file"]);
    build.arg(root().join("deploy/Dockerfile"));
    for (name, value) in [("VERSION", version), ("REVISION", &revision), ("RUNTIME", RUNTIME)] {
        build.arg("--build-arg").arg(format!("{name}={value}"));
    }
    tags.iter().for_each(|tag| {
        build.arg("--tag").arg(tag);
    });
    match binaries {
        Some(binaries) => {
            let context = folder.join("context");
            lay_out(&context, binaries)?;
            build.arg("--build-arg").arg(format!("BUILDER={RUNTIME}")).arg(context);
        }
        None => {
            build.arg(root());
        }
    }
    let code = process::run(&mut build)?;
    if code == 0 {
        println!("built: {}", tags.join(", "));
    }
    Ok(code)
}

/// Fails if docker is missing or its daemon does not respond.
pub(crate) fn ensure_docker() -> Result<()> {
    if on_path("docker").is_none() {
        bail!("docker is missing: install it, then run this command again");
    }
    if !succeeds_silently(&["version"])? {
        bail!("the docker daemon does not respond: start it, or set DOCKER_HOST to another one");
    }
    Ok(())
}

pub(crate) fn docker(arguments: &[&str]) -> Command {
    let mut command = Command::new("docker");
    command.args(arguments);
    command
}

/// Runs docker without output, and returns whether it succeeded.
pub(crate) fn succeeds_silently(arguments: &[&str]) -> Result<bool> {
    let code = process::run(docker(arguments).stdout(Stdio::null()).stderr(Stdio::null()))?;
    Ok(code == 0)
}

fn tags(repository: &str, version: &str, revision: &str) -> [String; 2] {
    [format!("{repository}:{version}"), format!("{repository}:{version}-{revision}")]
}

/// The commit, with `-dirty` if the working tree has changes.
fn revision() -> Result<String> {
    let mut describe = Command::new("git");
    describe.current_dir(root()).args(["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]);
    let revision = process::output_of(&mut describe).context("cannot read the commit for the tag of the image")?;
    Ok(String::from_utf8_lossy(&revision).trim().to_owned())
}

/// Makes a build context that contains only the programs, so that docker does not copy the whole repository. It adds
/// the certificate authorities of this machine, because no builder image provides them then.
fn lay_out(context: &Path, binaries: &Path) -> Result<()> {
    let prebuilt = context.join("prebuilt");
    std::fs::create_dir_all(&prebuilt).with_context(|| format!("cannot create {}", prebuilt.display()))?;
    for program in PROGRAMS {
        let from = binaries.join(program);
        std::fs::copy(&from, prebuilt.join(program)).with_context(|| format!("cannot copy {}", from.display()))?;
    }
    if let Err(error) = std::fs::copy(AUTHORITIES, context.join("ca-certificates.crt")) {
        println!("warning: cannot copy {AUTHORITIES} ({error}); backups to object storage will need SSL_CERT_FILE");
    }
    Ok(())
}

/// Makes sure that docker has the base image: pulls it, or builds it with debootstrap.
fn ensure_runtime(folder: &Path) -> Result<()> {
    if succeeds_silently(&["image", "inspect", RUNTIME])? || succeeds_silently(&["pull", RUNTIME])? {
        return Ok(());
    }
    println!("cannot pull {RUNTIME}; building a replacement with debootstrap, under the same name");
    let tree = bootstrap(folder)?;
    let archive = folder.join("runtime.tar");
    succeeds(Command::new("tar").arg("-C").arg(&tree).arg("-cf").arg(&archive).arg("."))?;
    succeeds(docker(&["import", "--change", "CMD [\"bash\"]"]).arg(&archive).arg(RUNTIME))?;
    std::fs::remove_file(&archive).with_context(|| format!("cannot remove {}", archive.display()))
}

/// Makes the files of a minimal Debian, without documentation and translations.
pub(crate) fn bootstrap(folder: &Path) -> Result<PathBuf> {
    let (tools, tree) = (folder.join("debootstrap"), folder.join("runtime"));
    if tree.join("usr/bin/env").exists() {
        return Ok(tree);
    }
    debian_fetch::fetch(&tools, DEBOOTSTRAP, &Tools::default())?;
    let program = tools.join(DEBOOTSTRAP.program);
    let mut debootstrap = Command::new("sh");
    debootstrap
        .arg(program)
        .args(["--variant=minbase", RELEASE])
        .arg(&tree)
        .env("DEBOOTSTRAP_DIR", tools.join("usr/share/debootstrap"));
    succeeds(&mut debootstrap).context("debootstrap failed: it needs root and access to Debian's packages")?;
    for unneeded in
        ["var/cache/apt/archives", "var/lib/apt/lists", "usr/share/doc", "usr/share/man", "usr/share/locale"]
    {
        let path = tree.join(unneeded);
        if path.exists() {
            std::fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }
    Ok(tree)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_name_version_and_commit() {
        let tags = tags("registry:5000/fulcrum", "0.1.0", "0123456789ab-dirty");
        assert_eq!(tags, ["registry:5000/fulcrum:0.1.0", "registry:5000/fulcrum:0.1.0-0123456789ab-dirty"]);
    }

    #[test]
    fn an_error_names_the_missing_program() {
        let (context, binaries) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let fill = |programs: &[&str]| {
            for program in programs {
                std::fs::write(binaries.path().join(program), program).unwrap();
            }
            lay_out(context.path(), binaries.path())
        };
        let error = fill(&PROGRAMS[..3]).unwrap_err();
        assert!(format!("{error:#}").contains("fulcrum-coordinator"), "{error:#}");
        fill(&PROGRAMS).unwrap();
        assert!(context.path().join("prebuilt/fulcrum-coordinator").is_file());
    }
}
