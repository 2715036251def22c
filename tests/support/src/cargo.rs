//! Runs Cargo from a test or a tool.

use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

/// Returns a command for the Cargo that started this process.
pub fn command() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    remove_package_variables(&mut command);
    command
}

/// Removes the environment variables with which Cargo describes the running package.
///
/// The build script of `ring` reruns when they change, so each build would compile all crates that use it again.
pub fn remove_package_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os().filter(|(name, _)| describes_package(&name.to_string_lossy())) {
        command.env_remove(name);
    }
}

fn describes_package(name: &str) -> bool {
    name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
}

/// Builds Fulcrum's programs in the profile of the running test, once per process. Returns their folder.
///
/// Cargo builds only the programs of a test's own package, so the others can be missing or old.
///
/// # Panics
/// The build fails.
pub fn built_programs() -> PathBuf {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(build_programs).clone()
}

fn build_programs() -> PathBuf {
    let test = std::env::current_exe().expect("the test has a path");
    let folder = test.ancestors().nth(5).expect("the test is in TARGET/PROFILE/build/PACKAGE/HASH/out");
    let target = folder.parent().expect("the profile is in a target folder");

    let mut build = command();
    build.current_dir(crate::ROOT);
    // With the examples, Cargo selects the same features as `cargo test`, and reuses that build.
    build.args(["build", "--locked", "--bins", "--examples", "--target-dir"]).arg(target);
    if !folder.ends_with("debug") {
        build.arg("--profile").args(folder.file_name());
    }

    let output = build.output().expect("cargo starts");
    assert!(output.status.success(), "cannot build the programs:\n{}", String::from_utf8_lossy(&output.stderr));
    folder.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cargo_does_not_inherit_the_variables_of_this_package() {
        let inherited = || std::env::vars_os().filter(|(name, _)| describes_package(&name.to_string_lossy()));
        let command = command();
        let removed: Vec<_> = command.get_envs().filter_map(|(name, value)| value.is_none().then_some(name)).collect();
        assert!(inherited().any(|(name, _)| name == "CARGO_MANIFEST_DIR"));
        assert!(inherited().all(|(name, _)| removed.contains(&name.as_os_str())));
    }
}
