//! `fulcrum-shard-node` for the tests of this package. It is a Cargo example target because Cargo builds examples
//! before it runs tests.

use std::process::ExitCode;

fn main() -> ExitCode {
    fulcrum_services::shard_node::main()
}
