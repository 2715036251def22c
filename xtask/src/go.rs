//! Finds Go, which only the Go package and Porcupine need.

use std::process::Command;

use crate::process::run_silently;
use crate::workspace::root;

/// Downloads the dependencies of the modules in these folders. Returns a message if this machine cannot build them.
pub(crate) fn missing(modules: &[&str]) -> Option<String> {
    modules.iter().find_map(|folder| {
        let mut download = Command::new("go");
        download.args(["mod", "download"]).current_dir(root().join(folder));
        match run_silently(download) {
            Ok((0, _)) => None,
            Ok((_, output)) => Some(format!("`go mod download` failed in {folder}: {}", output.trim())),
            Err(_) => Some("Go is missing; install Go 1.26 or newer".to_owned()),
        }
    })
}
