//! `fulcrum completions`: prints completion scripts for bash, zsh, fish and other shells.

use crate::args::Cli;
use crate::context::{CommandResult, print_raw};
use crate::exit::Exit;
use clap::CommandFactory;
use clap_complete::{Shell, generate};

/// Prints the completion script for a shell.
pub fn run(shell: Shell) -> CommandResult {
    let mut script = Vec::new();
    generate(shell, &mut Cli::command(), "fulcrum", &mut script);
    print_raw(&script)?;
    Ok(Exit::Ok)
}
