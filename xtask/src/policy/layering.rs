//! Checks the dependencies between workspace crates, that pure crates stay pure, and that no service has the lab.
//!
//! A crate is pure if the results of its functions depend only on their arguments. None of its normal dependencies,
//! direct or transitive, may bring in a runtime, a transport, a clock, randomness or I/O. Manifests do not list the
//! standard library, so a `clippy.toml` in each pure crate forbids the corresponding `std` items. This module checks
//! that these files exist and are identical. Dev-dependencies are not checked.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};

use crate::workspace::{Metadata, Package};

const PURE: [&str; 4] = ["fulcrum-types", "fulcrum-cluster", "fulcrum-replication", "fulcrum-two-phase"];

/// Crates with a runtime, a transport, a clock, randomness or I/O.
#[rustfmt::skip]
const IMPURE_CRATES: [&str; 30] = [
    "async-std", "async-trait", "chrono", "coarsetime", "crossbeam-channel", "fastrand", "quick_cache", "futures", "getrandom",
    "h2", "hyper", "libc", "log", "mio", "minstant", "nix", "parking_lot", "prost", "quanta", "rand", "rand_core", "rustix",
    "signal-hook", "smol", "socket2", "time", "tokio", "tonic", "tracing", "web-time",
];

/// The workspace crates that a crate may depend on. A crate that is not listed may depend on all.
const LAYERS: [(&str, &[&str]); 11] = [
    ("fulcrum-types", &[]),
    ("fulcrum-replication", &["fulcrum-types"]),
    ("fulcrum-two-phase", &["fulcrum-types"]),
    ("fulcrum-cluster", &["fulcrum-types"]),
    ("fulcrum-os", &["fulcrum-types"]),
    ("fulcrum-storage", &["fulcrum-types", "fulcrum-os", "fulcrum-replication"]),
    ("fulcrum-node", &["fulcrum-types", "fulcrum-cluster", "fulcrum-replication", "fulcrum-storage"]),
    ("fulcrum-api", &["fulcrum-types", "fulcrum-cluster", "fulcrum-os"]),
    ("fulcrum-client", &["fulcrum-types", "fulcrum-cluster", "fulcrum-os", "fulcrum-api"]),
    ("fulcrum-metadata", &["fulcrum-types", "fulcrum-cluster", "fulcrum-os", "fulcrum-api"]),
    ("fulcrum-server", &["fulcrum-types", "fulcrum-cluster", "fulcrum-os", "fulcrum-api", "fulcrum-metadata"]),
];

/// The crate with the controls that break a cluster.
const LAB: &str = "fulcrum-lab";

/// The crates of production processes. They may not depend on [`LAB`], directly or through other crates.
const PRODUCTION: [&str; 3] = ["fulcrum-router", "fulcrum-coordinator", "fulcrum-shard-node"];

pub(super) fn check(metadata: &Metadata) -> Result<Vec<String>> {
    let mut found = layers(metadata);
    found.extend(lab_in_production(metadata));
    let mut lints = Vec::new();
    for name in PURE {
        let package = metadata.members().find(|package| package.name == name);
        let package =
            package.with_context(|| format!("{name} is not in the workspace: update the list of pure crates"))?;
        found.extend(impure_dependencies(metadata, package));
        let file = package.manifest_path.parent().unwrap_or(Path::new(".")).join("clippy.toml");
        lints.push((name, std::fs::read_to_string(file).unwrap_or_default()));
    }
    found.extend(different_lints(&lints));
    Ok(found)
}

/// The pure crates whose `clippy.toml` is missing, or differs from that of the first pure crate.
fn different_lints(files: &[(&str, String)]) -> Vec<String> {
    let expected = files.first().map_or("", |(_, text)| text);
    let different = files.iter().filter(|(_, text)| text.is_empty() || text != expected);
    different.map(|(name, _)| format!("{name} needs the same clippy.toml as the other pure crates")).collect()
}

fn layers(metadata: &Metadata) -> Vec<String> {
    let names: BTreeMap<&str, &str> =
        metadata.members().map(|member| (member.id.as_str(), member.name.as_str())).collect();
    let mut found = Vec::new();
    for (name, allowed) in LAYERS {
        let Some(member) = metadata.members().find(|member| member.name == name) else {
            continue;
        };
        let below = metadata.normal_dependencies(&member.id).into_iter().filter_map(|id| names.get(id));
        let wrong = below.filter(|dependency| !allowed.contains(dependency));
        found.extend(wrong.map(|dependency| {
            format!("{name} may not depend on {dependency}: see LAYERS in xtask/src/policy/layering.rs")
        }));
    }
    found
}

fn lab_in_production(metadata: &Metadata) -> Vec<String> {
    let production = metadata.members().filter(|member| PRODUCTION.contains(&member.name.as_str()));
    let dependencies = production.flat_map(|member| all_dependencies(metadata, member));
    dependencies
        .filter(|(name, _)| *name == LAB)
        .map(|(_, path)| format!("a production service may not contain the controls of the lab ({path})"))
        .collect()
}

fn impure_dependencies(metadata: &Metadata, package: &Package) -> Vec<String> {
    let is_impure =
        |name: &str| IMPURE_CRATES.contains(&name) || name.starts_with("tonic-") || name.starts_with("tokio-");
    let pure = &package.name;
    all_dependencies(metadata, package)
        .into_iter()
        .filter(|(name, _)| is_impure(name))
        .map(|(name, path)| format!("{pure} is a pure crate and may not depend on {name} ({path})"))
        .collect()
}

/// The names of the direct and transitive normal dependencies of a package, sorted, each with a path that leads to it.
fn all_dependencies<'a>(metadata: &'a Metadata, package: &'a Package) -> Vec<(&'a str, String)> {
    let names: BTreeMap<&str, &str> =
        metadata.packages.iter().map(|one| (one.id.as_str(), one.name.as_str())).collect();
    let mut seen = BTreeSet::new();
    let mut waiting = vec![(package.id.as_str(), package.name.clone())];
    let mut found = Vec::new();
    while let Some((id, path)) = waiting.pop() {
        for dependency in metadata.normal_dependencies(id) {
            if !seen.insert(dependency) {
                continue;
            }
            let name = names.get(dependency).copied().unwrap_or(dependency);
            let path = format!("{path} -> {name}");
            found.push((name, path.clone()));
            waiting.push((dependency, path));
        }
    }
    found.sort();
    found
}

#[cfg(test)]
mod tests {
    use super::super::tests::{package, tree};
    use super::*;

    #[test]
    fn finds_indirect_impure_dependencies_but_ignores_dev_dependencies() {
        let packages = ["fulcrum-replication", "bytes", "helper", "getrandom", "tempfile"];
        let packages = packages.map(|name| package(name, None, None)).to_vec();
        let edges = [
            ("fulcrum-replication", "bytes", None),
            ("fulcrum-replication", "tempfile", Some("dev")),
            ("bytes", "helper", None),
            ("helper", "getrandom", None),
            ("tempfile", "getrandom", None),
        ];
        let core = packages[0].clone();
        let found = impure_dependencies(&tree(packages.clone(), &edges), &core);
        let path = "fulcrum-replication -> bytes -> helper -> getrandom";
        assert_eq!(found, [format!("fulcrum-replication is a pure crate and may not depend on getrandom ({path})")]);
        assert_eq!(impure_dependencies(&tree(packages, &edges[..3]), &core), [""; 0]);
    }

    #[test]
    fn finds_dependencies_on_higher_layers() {
        let packages = ["fulcrum-types", "fulcrum-client", "fulcrum-router"].map(|name| package(name, None, None));
        let edges = [("fulcrum-client", "fulcrum-types", None), ("fulcrum-client", "fulcrum-router", None)];
        let found = layers(&tree(packages.to_vec(), &edges));
        assert_eq!(
            found,
            ["fulcrum-client may not depend on fulcrum-router: see LAYERS in xtask/src/policy/layering.rs"]
        );
    }

    #[test]
    fn finds_the_lab_in_a_production_service_but_allows_it_in_the_command_line() {
        let packages = ["fulcrum-router", "fulcrum-cli", LAB].map(|name| package(name, None, None));
        let found = |kind| {
            let edges = [("fulcrum-cli", LAB, None), ("fulcrum-router", "fulcrum-cli", kind)];
            lab_in_production(&tree(packages.to_vec(), &edges))
        };
        let path = "fulcrum-router -> fulcrum-cli -> fulcrum-lab";
        assert_eq!(found(None), [format!("a production service may not contain the controls of the lab ({path})")]);
        assert_eq!(found(Some("dev")), [""; 0]);
    }

    #[test]
    fn finds_missing_and_different_lints() {
        let files = ["a", "a", "", "b"].map(|text| (text, text.to_owned()));
        let found = different_lints(&files);
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(different_lints(&files[..2]), [""; 0]);
    }
}
