//! `cargo xtask package`: makes an archive and a Debian package of the programs.
//!
//! Both contain the same files: programs, systemd units, settings, shell completions, manual pages, README, and the
//! licences of Fulcrum and of third-party code. The archive is meant to be unpacked in `/usr/local`. The Debian package
//! installs below `/usr`. The source files are in `deploy/packages`. dpkg-deb writes the package.

mod licences;
mod manual;
mod test;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;
use fulcrum_test_support::process::on_path;

use crate::image::PROGRAMS;
use crate::process::{output_of, succeeds};
use crate::workspace::{self, Metadata, VERSION, remove_folder, root};

/// Exit code if a tool is missing.
const MISSING: u8 = 3;
const FOLDER: &str = "target/packages";
const MAINTAINER: &str = "Fulcrum maintainers <maintainers@fulcrum.invalid>";
const SERVICES: [&str; 3] = ["shard-node", "router", "coordinator"];
/// Shells, and the files in which they look for completions.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/fulcrum"),
    ("fish", "share/fish/vendor_completions.d/fulcrum.fish"),
    ("zsh", "share/zsh/site-functions/_fulcrum"),
];

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask package                             write archive and package to target/packages
  cargo xtask package --programs target/release   use programs that are already built
  cargo xtask package --test                      also test installing and removing them

Needs dpkg-deb. --test needs root. Its first run also needs access to Debian's packages.
Exit codes: 0 success, 1 a check failed, 3 a tool is missing or --test was run without root.";

#[derive(Args)]
pub(crate) struct PackageArgs {
    /// Use the programs in this folder instead of building them
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Install and remove the archive and the package in a new Debian system
    #[arg(long)]
    test: bool,
}

/// `cargo xtask package`
pub(crate) fn run(args: &PackageArgs) -> Result<u8> {
    let needed: &[&str] = if args.test { &["dpkg-deb", "chroot"] } else { &["dpkg-deb"] };
    if let Some(missing) = needed.iter().find(|tool| on_path(tool).is_none()) {
        eprintln!("error: {missing} is missing");
        return Ok(MISSING);
    }
    if args.test && !rustix::process::geteuid().is_root() {
        eprintln!("error: --test needs root");
        return Ok(MISSING);
    }
    let programs = match &args.programs {
        Some(folder) => folder.clone(),
        None => workspace::programs(true)?,
    };
    let [archive, package] = build(&programs)?;
    println!("{}\n{}", archive.display(), package.display());
    if args.test { test::run(&root().join(FOLDER), &archive, &package) } else { Ok(0) }
}

/// Makes the archive and the Debian package, and returns their paths.
pub(crate) fn build(programs: &Path) -> Result<[PathBuf; 2]> {
    let folder = root().join(FOLDER);
    let name = format!("fulcrum-{VERSION}-{}", target()?);
    let tree = folder.join(&name);
    remove_folder(&tree)?;
    lay_out(&tree, programs)?;
    let archive = folder.join(format!("{name}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.current_dir(&folder).args(["--owner=0", "--group=0", "-czf"]);
    succeeds(tar.arg(&archive).arg(&name))?;
    let package = debian(&folder, &tree, VERSION)?;
    remove_folder(&tree)?;
    Ok([archive, package])
}

/// The target triple of this machine.
fn target() -> Result<String> {
    let output = text(&mut workspace::cargo(&["--version", "--verbose"]))?;
    let host = output.lines().find_map(|line| line.strip_prefix("host: "));
    host.map(str::to_owned).context("cargo printed no host triple")
}

/// Fills a folder with the contents of the archive.
fn lay_out(tree: &Path, programs: &Path) -> Result<()> {
    for program in PROGRAMS {
        let installed = tree.join("bin").join(program);
        copy(&programs.join(program), &installed)?;
        manual::write(&installed, &tree.join("share/man/man1"))?;
    }
    for (shell, path) in COMPLETIONS {
        let script = text(Command::new(tree.join("bin/fulcrum")).args(["completions", shell]))?;
        write(&tree.join(path), &script)?;
    }
    let sources = root().join("deploy/packages");
    let unit = sources.join("fulcrum.service");
    let unit = std::fs::read_to_string(&unit).with_context(|| format!("cannot read {}", unit.display()))?;
    for service in SERVICES {
        // A machine runs several shard-nodes, so their unit is a template.
        let (suffix, arguments) = if service == "shard-node" { ("@", " --index %i") } else { ("", "") };
        let path = format!("lib/systemd/system/fulcrum-{service}{suffix}.service");
        write(&tree.join(path), &unit.replace("@SERVICE@", service).replace("@ARGUMENTS@", arguments))?;
        let settings = format!("{service}.toml");
        copy(&sources.join(&settings), &tree.join("etc/fulcrum").join(&settings))?;
    }
    copy(&sources.join("fulcrum-backup.service"), &tree.join("lib/systemd/system/fulcrum-backup.service"))?;
    copy(&sources.join("backup.env"), &tree.join("etc/fulcrum/backup.env"))?;
    for document in ["LICENSE", "README.md"] {
        copy(&root().join(document), &tree.join("share/doc/fulcrum").join(document))?;
    }
    let notices = licences::notices(&Metadata::load()?)?;
    write(&tree.join("share/doc/fulcrum/THIRD-PARTY-LICENSES"), &notices)?;
    // File permissions must not depend on the umask.
    succeeds(Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(tree))?;
    // This file gets the keys of the object storage. systemd reads it as root.
    succeeds(Command::new("chmod").arg("600").arg(tree.join("etc/fulcrum/backup.env")))
}

/// Moves the contents of the archive into a Debian package.
fn debian(folder: &Path, tree: &Path, version: &str) -> Result<PathBuf> {
    let architecture = text(Command::new("dpkg").arg("--print-architecture"))?;
    let architecture = architecture.trim();
    let content = folder.join("debian");
    remove_folder(&content)?;
    std::fs::create_dir_all(&content).with_context(|| format!("cannot create {}", content.display()))?;
    let mut newest = 0;
    for program in PROGRAMS {
        let program = std::fs::read(tree.join("bin").join(program)).context("cannot read a program")?;
        newest = newest.max(libc(&program));
    }
    rename(&tree.join("etc"), &content.join("etc"))?;
    rename(tree, &content.join("usr"))?;
    let share = content.join("usr/share");
    rename(&share.join("doc/fulcrum/LICENSE"), &share.join("doc/fulcrum/copyright"))?;
    rename(&share.join("zsh/site-functions"), &share.join("zsh/vendor-completions"))?;
    let control = content.join("DEBIAN");
    write(&control.join("control"), &control_fields(version, architecture, newest))?;
    for file in ["conffiles", "postinst", "prerm", "postrm"] {
        copy(&root().join("deploy/packages").join(file), &control.join(file))?;
    }
    succeeds(Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(&control))?;
    let package = folder.join(format!("fulcrum_{version}_{architecture}.deb"));
    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "--build"]).arg(&content);
    succeeds(build.arg(&package))?;
    remove_folder(&content)?;
    Ok(package)
}

/// The control file of the Debian package. `libc` is the minor version of glibc 2 that the programs need.
fn control_fields(version: &str, architecture: &str, libc: u32) -> String {
    format!(
        "Package: fulcrum\nVersion: {version}\nArchitecture: {architecture}\nSection: database\nPriority: optional\n\
         Maintainer: {MAINTAINER}\nDepends: libc6 (>= 2.{libc}), libgcc-s1, passwd\nRecommends: ca-certificates\n\
         Description: sharded, replicated, transactional key-value store\n"
    )
}

/// The minor version of glibc 2 that a program needs. The program's table of symbol versions contains strings such as
/// `GLIBC_2.34`, each followed by a zero byte.
fn libc(program: &[u8]) -> u32 {
    let texts = program.split(|byte| *byte == 0);
    let versions = texts.filter_map(|text| std::str::from_utf8(text.strip_prefix(b"GLIBC_2.")?).ok());
    let minors = versions.filter_map(|version| version.split('.').next()?.parse().ok());
    minors.max().unwrap_or(0)
}

/// Runs a command that must succeed, and returns its output as text.
fn text(command: &mut Command) -> Result<String> {
    String::from_utf8(output_of(command)?).context("the output of a command is not UTF-8")
}

fn write(path: &Path, content: &str) -> Result<()> {
    let folder = path.parent().unwrap_or(path);
    std::fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    std::fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    // Writing an empty file creates the parent folder.
    write(to, "")?;
    std::fs::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))?;
    Ok(())
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    std::fs::rename(from, to).with_context(|| format!("cannot move {}", from.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// dpkg and apt expect a name and an e-mail address.
    #[test]
    fn the_debian_package_names_a_maintainer_with_an_address() {
        let fields = control_fields("1.0.0", "amd64", 34);
        let maintainer = fields.lines().find_map(|line| line.strip_prefix("Maintainer: "));
        assert!(maintainer.is_some_and(|name| name.contains(" <") && name.ends_with('>')), "{fields}");
    }

    #[test]
    fn finds_the_newest_version_of_the_c_library() {
        let program = b"\x7fELF\0GLIBC_2.2.5\0GLIBC_2.34\0GLIBC_2.9\0GLIBC_PRIVATE\0";
        assert_eq!(libc(program), 34);
    }
}
