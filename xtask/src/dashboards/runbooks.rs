//! Checks that the `fulcrum` commands in the runbooks exist, by running each with `--help`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use crate::process;

const FOLDER: &str = "docs/runbooks";
const PROGRAM: &str = "fulcrum ";

/// A subcommand and its flags, as a runbook writes them.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Usage {
    command: Vec<String>,
    flags: Vec<String>,
}

/// Fails if a command or a flag in a runbook does not exist, or if the runbooks name no command.
pub(super) fn check(root: &Path, fulcrum: &Path) -> Result<u8> {
    let mut usages = BTreeSet::new();
    for entry in std::fs::read_dir(root.join(FOLDER)).with_context(|| format!("cannot list {FOLDER}"))? {
        let path = entry?.path();
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        usages.extend(commands(&text));
    }
    let mut code = 0;
    for usage in &usages {
        let mut help = Command::new(fulcrum);
        help.args(&usage.command).arg("--help").stderr(Stdio::null());
        let help = process::output_of(&mut help).map(|help| String::from_utf8_lossy(&help).into_owned());
        let missing = match &help {
            Err(_) => Some("such command"),
            Ok(help) => usage.flags.iter().map(String::as_str).find(|flag| !help.contains(*flag)),
        };
        if let Some(missing) = missing {
            println!("fulcrum {}: no {missing}; a runbook uses it", usage.command.join(" "));
            code = 1;
        }
    }
    println!("{} commands in the runbooks", usages.len());
    Ok(if usages.is_empty() { 1 } else { code })
}

/// Finds the commands between backticks. The subcommand consists of the lowercase words after the program's name.
fn commands(text: &str) -> Vec<Usage> {
    let codes = text.split('`').skip(1).step_by(2);
    let commands = codes.filter_map(|code| code.strip_prefix(PROGRAM));
    commands.map(command).collect()
}

fn command(text: &str) -> Usage {
    let mut usage = Usage::default();
    let mut is_command = true;
    for word in text.split_whitespace() {
        let is_flag = word.starts_with('-');
        is_command &= !is_flag && word.chars().all(|c| c.is_ascii_lowercase());
        if is_command {
            usage.command.push(word.to_owned());
        }
        if is_flag {
            usage.flags.push(word.to_owned());
        }
    }
    usage
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_commands_and_flags_but_no_placeholders() {
        let text = "Use `fulcrum failover replay GROUP --yes`, not `fulcrum_x_total` or `etcdctl x`; `fulcrum status`.";
        let word = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        let replay = Usage { command: word(&["failover", "replay"]), flags: word(&["--yes"]) };
        let status = Usage { command: word(&["status"]), flags: Vec::new() };
        assert_eq!(commands(text), [replay, status]);
    }
}
