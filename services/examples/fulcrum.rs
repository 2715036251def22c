//! The `fulcrum` command line for the end-to-end tests of the services.
//!
//! This program is a Cargo example, because Cargo builds a package's examples with its tests but does not build the
//! binaries of other packages.

use std::process::ExitCode;

fn main() -> ExitCode {
    fulcrum_cli::main()
}
