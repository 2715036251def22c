//! Finds and runs Go, which only the Go package and Porcupine need.

use std::process::Command;

use crate::process::run_silently;
use crate::workspace::root;

/// Tests and `go vet` share these flags, so each dependency compiles once. Without optimisation, that takes less time.
pub(crate) const FLAGS: &str =
    "-race -vet=off -buildvcs=false -tags=grpcnotrace '-gcflags=all=-N -l -dwarf=false' -ldflags=-w";

/// Downloads the dependencies of the modules in these folders. Returns a message if this machine cannot build them.
pub(crate) fn missing(modules: &[&str]) -> Option<String> {
    modules.iter().find_map(|folder| {
        let mut download = Command::new("go");
        download.args(["mod", "download"]).current_dir(root().join(folder));
        match run_silently(download) {
            Ok((0, _)) => None,
            Ok((_, output)) => Some(format!("`go mod download` failed in {folder}: {}", output.trim())),
            Err(_) => Some("Go is missing; install Go 1.27 or newer".to_owned()),
        }
    })
}

/// Returns the command that runs `go vet` on a module.
pub(crate) fn vet(module: &str) -> Command {
    let mut vet = Command::new("go");
    vet.args(["vet", "./..."]).env("GOFLAGS", FLAGS).current_dir(root().join(module));
    vet
}
