//! Downloads missing programs as Debian packages, without installing them.
//!
//! apt-get downloads a package and checks its signature. The package, the package lists and the apt cache stay below
//! `target`, so the download needs no root privileges.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::process::succeeds;
use crate::workspace::entries_of;

/// A package and the program to take from it.
#[derive(Clone, Copy)]
pub(crate) struct Package {
    pub(crate) name: &'static str,
    /// Path of the program inside the package.
    pub(crate) program: &'static str,
}

/// The programs that download and unpack a package.
pub(crate) struct Tools {
    apt_get: PathBuf,
    dpkg_deb: PathBuf,
}

impl Default for Tools {
    fn default() -> Self {
        Self { apt_get: "apt-get".into(), dpkg_deb: "dpkg-deb".into() }
    }
}

/// Downloads a package and unpacks it into a folder.
///
/// # Errors
/// The download failed, or the package does not contain the program.
pub(crate) fn fetch(folder: &Path, package: Package, tools: &Tools) -> Result<()> {
    let (lists, cache) = (folder.join("lists"), folder.join("cache"));
    for needed in [lists.join("partial"), cache.join("archives/partial")] {
        std::fs::create_dir_all(&needed).with_context(|| format!("cannot create {}", needed.display()))?;
    }
    let apt_get = |arguments: &[&str]| {
        let mut command = Command::new(&tools.apt_get);
        command
            .current_dir(folder)
            .args(["-qq", "-o", "APT::Sandbox::User=root"])
            .args(["-o", &format!("Dir::State::Lists={}", lists.display())])
            .args(["-o", &format!("Dir::Cache={}", cache.display())])
            .args(arguments);
        succeeds(&mut command)
    };
    apt_get(&["update"])?;
    apt_get(&["download", package.name])?;
    let archive = archive_in(folder, package)?;
    succeeds(Command::new(&tools.dpkg_deb).arg("--extract").arg(&archive).arg(folder))?;
    for done in [&lists, &cache] {
        std::fs::remove_dir_all(done).with_context(|| format!("cannot remove {}", done.display()))?;
    }
    if folder.join(package.program).is_file() {
        Ok(())
    } else {
        bail!("{} does not contain {}", archive.display(), package.program)
    }
}

fn archive_in(folder: &Path, package: Package) -> Result<PathBuf> {
    let mut archives = entries_of(folder)?;
    let prefix = format!("{}_", package.name);
    archives.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix)));
    archives.pop().context("apt-get downloaded no package")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const ETCD: Package = Package { name: "etcd-server", program: "usr/bin/etcd" };

    /// Writes a shell script that acts as a fake of the program `name`.
    fn script(folder: &Path, name: &str, lines: &str) -> PathBuf {
        let path = folder.join(name);
        std::fs::write(&path, format!("#!/bin/sh\nset -eu\n{lines}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    fn tools(folder: &Path, apt_get: &str) -> Tools {
        Tools {
            apt_get: script(folder, "apt-get", apt_get),
            dpkg_deb: script(folder, "dpkg-deb", "mkdir -p \"$3/usr/bin\"; cp \"$2\" \"$3/usr/bin/etcd\""),
        }
    }

    const DOWNLOADS: &str = "case \"$*\" in *download*) echo etcd > etcd-server_1.deb;; esac";

    #[test]
    fn downloads_and_unpacks_a_package_and_removes_the_lists() {
        let (bin, folder) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fetch(folder.path(), ETCD, &tools(bin.path(), DOWNLOADS)).unwrap();
        assert!(folder.path().join(ETCD.program).is_file());
        assert!(!folder.path().join("lists").exists(), "lists are not kept");
    }

    #[test]
    fn fails_if_the_download_fails_or_the_program_is_missing() {
        let (bin, folder) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let error = fetch(folder.path(), ETCD, &tools(bin.path(), "exit 100")).unwrap_err();
        assert!(format!("{error:#}").contains("exit code 100"), "{error:#}");
        let other = Package { program: "usr/bin/else", ..ETCD };
        let error = fetch(folder.path(), other, &tools(bin.path(), DOWNLOADS)).unwrap_err();
        assert!(format!("{error:#}").contains("usr/bin/else"), "{error:#}");
    }
}
