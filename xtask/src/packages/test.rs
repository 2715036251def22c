//! Installs the archive and the Debian package in fresh Debian systems, checks the installed files, and uninstalls
//! both.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use fulcrum_test_support::process::on_path;

use super::{MISSING, SERVICES, copy};
use crate::image;
use crate::process::succeeds;
use crate::report::Report;
use crate::workspace::{remove_folder, root};

const PATH: &str = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A test case: an archive or Debian package, with the shell commands from `docs/guides/deploy.md` that install and
/// remove it.
struct Case<'a> {
    file: &'a Path,
    prefix: &'static str,
    install: &'static str,
    remove: &'static str,
}

const INSTALL_ARCHIVE: &str = "\
tar -xzf fulcrum-*.tar.gz
cd fulcrum-*/
cp -r bin lib share /usr/local
cp -r etc /
useradd --system --user-group --home-dir /var/lib/fulcrum --shell /usr/sbin/nologin fulcrum";

/// The shell script that checks an installation. It starts each service with a deliberately incomplete pair of options,
/// so that the service validates its settings, reports the error and exits.
const CHECK: &str = r#"
for program in fulcrum fulcrum-shard-node fulcrum-router fulcrum-coordinator; do
  $program --version
  test -s "$PREFIX/share/man/man1/$program.1"
done
bash -c '. "$PREFIX/share/bash-completion/completions/fulcrum" && complete -p fulcrum'
test -s "$PREFIX/share/fish/vendor_completions.d/fulcrum.fish"
grep '^tokio ' "$PREFIX/share/doc/fulcrum/THIRD-PARTY-LICENSES"
test -s /usr/share/zsh/vendor-completions/_fulcrum || test -s /usr/local/share/zsh/site-functions/_fulcrum
for service in "shard-node --node 1" router coordinator; do
  fulcrum-$service --config "/etc/fulcrum/${service%% *}.toml" --tls-cert none 2>&1 | grep tls.key
done
test -s /etc/fulcrum/backup.env
test "$(stat -c %a /etc/fulcrum/backup.env)" = 600
id fulcrum
echo '# changed' >> /etc/fulcrum/router.toml
install -D /dev/null /var/lib/fulcrum/shard-node/data"#;

const CHECK_REMOVED: &str = "
test -z \"$(find /usr -name '*fulcrum*')\"
grep '# changed' /etc/fulcrum/router.toml
test -e /var/lib/fulcrum/shard-node/data";

pub(super) fn run(folder: &Path, archive: &Path, package: &Path) -> Result<u8> {
    let debian = match image::bootstrap(&root().join("target/deploy")) {
        Ok(debian) => debian,
        Err(error) => {
            eprintln!("error: cannot make a Debian system for the test: {error:#}");
            return Ok(MISSING);
        }
    };
    let archive = Case {
        file: archive,
        prefix: "/usr/local",
        install: INSTALL_ARCHIVE,
        remove: "find /usr/local -name '*fulcrum*' -prune -exec rm -r {} +",
    };
    let package = Case {
        file: package,
        prefix: "/usr",
        install: "dpkg --install fulcrum_*.deb",
        remove: "dpkg --remove fulcrum",
    };
    let mut report = Report::new("package");
    for (name, case) in [("archive", archive), ("Debian package", package)] {
        let system = folder.join("test");
        report.step(name, || check(&case, &debian, &system))?;
        remove_folder(&system)?;
    }
    Ok(report.finish())
}

fn check(case: &Case<'_>, debian: &Path, system: &Path) -> Result<u8> {
    remove_folder(system)?;
    succeeds(Command::new("cp").arg("-a").arg(debian).arg(system))?;
    let name = case.file.file_name().context("the package has no name")?;
    copy(case.file, &system.join("tmp").join(name))?;
    let shell = |script: &str| {
        let mut chroot = Command::new("chroot");
        chroot.arg(system).args(["sh", "-euxc", &format!("cd /tmp\n{script}")]);
        chroot.env_clear().env("PATH", PATH).env("PREFIX", case.prefix);
        succeeds(&mut chroot)
    };
    shell(case.install)?;
    shell(CHECK)?;
    check_from_outside(case, system)?;
    shell(case.remove)?;
    shell(CHECK_REMOVED)?;
    Ok(0)
}

/// Checks the manual pages and systemd units with the host's tools, because the minimal Debian system lacks these
/// tools.
fn check_from_outside(case: &Case<'_>, system: &Path) -> Result<()> {
    if on_path("man").is_some() {
        let pages = system.join(case.prefix.trim_start_matches('/')).join("share/man");
        let mut man = Command::new("man");
        man.arg("-M").arg(pages).args(["-w", "fulcrum", "fulcrum-keyspace-create"]);
        succeeds(man.args(SERVICES.map(|service| format!("fulcrum-{service}"))))?;
    }
    if on_path("systemd-analyze").is_some() {
        // Copy the host's systemd units, because our units refer to systemd's own targets.
        let units = system.join("usr/lib/systemd");
        succeeds(Command::new("cp").args(["-r", "/usr/lib/systemd/system"]).arg(units))?;
        let mut verify = Command::new("systemd-analyze");
        verify.args(["verify", "--man=no"]).arg(format!("--root={}", system.display()));
        let names = ["shard-node@1", "router", "coordinator", "backup"];
        succeeds(verify.args(names.map(|unit| format!("fulcrum-{unit}.service"))))?;
    }
    Ok(())
}
