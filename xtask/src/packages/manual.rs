//! Manual pages, made from the `--help` texts of the programs.
//!
//! A page keeps the layout of the help, so that its tables and examples stay readable. Each command of a program has a
//! page of its own, such as `fulcrum-keyspace-create`.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use super::text;

/// Writes the pages of a program and of its commands.
pub(super) fn write(program: &Path, folder: &Path) -> Result<()> {
    let name = program.file_name().and_then(|name| name.to_str());
    command(program, name.context("the program has no name")?, &[], folder)
}

fn command(program: &Path, name: &str, words: &[&str], folder: &Path) -> Result<()> {
    let mut help = Command::new(program);
    // Use a fixed environment, because the help shows the values of environment variables and wraps at the terminal
    // width.
    help.args(words).arg("--help").env_clear().env("COLUMNS", "72");
    let help = text(help.stderr(Stdio::null()))?;
    super::write(&folder.join(format!("{name}.1")), &page(name, &help))?;
    for subcommand in subcommands(&help) {
        let words = [words, &[subcommand]].concat();
        command(program, &format!("{name}-{subcommand}"), &words, folder)?;
    }
    Ok(())
}

/// The names in the sections that begin with `Commands`, without `help`, which rejects `--help`. Descriptions are
/// indented deeper than names.
fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    let sections = help.split("\n\n").filter(|section| section.starts_with("Commands"));
    let names = sections.flat_map(str::lines).filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !name.is_empty() && *name != "help")
}

/// Converts a help text to roff.
fn page(name: &str, help: &str) -> String {
    let (purpose, rest) = help.split_once("\n\n").unwrap_or((help, ""));
    let purpose = escaped(&purpose.replace('\n', " "));
    let mut page = format!(
        ".TH {} 1 \"\" \"Fulcrum {}\"\n.SH NAME\n{} \\- {purpose}\n",
        name.to_uppercase(),
        env!("CARGO_PKG_VERSION"),
        escaped(name),
    );
    for line in rest.lines() {
        match (line.strip_prefix("Usage: "), line.strip_suffix(':')) {
            (Some(usage), _) => page += &format!(".SH SYNOPSIS\n.nf\n{}\n", escaped(usage)),
            (_, Some(heading)) if !line.starts_with(' ') => {
                page += &format!(".SH \"{}\"\n.nf\n", escaped(heading));
            }
            _ => page += &format!("{}\n", escaped(line.trim_end())),
        }
    }
    page
}

/// Escapes characters that roff interprets. `\&` protects a period or quote at the beginning of a line.
fn escaped(line: &str) -> String {
    let line = line.replace('\\', "\\e").replace('-', "\\-");
    if line.starts_with(['.', '\'']) { format!("\\&{line}") } else { line }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELP: &str = "Store\nkeys\n\nUsage: x <COMMAND>\n\nCommands:\n  get     Read\n          a key\n\n\
        Commands to write:\n  put-all Write\n  help    Print help\n\nOptions:\n  -h, --help\n.end\n";

    #[test]
    fn finds_the_commands_in_a_help_text() {
        assert_eq!(subcommands(HELP).collect::<Vec<_>>(), ["get", "put-all"]);
    }

    #[test]
    fn converts_a_help_text_to_sections() {
        let page = page("x-y", HELP);
        assert!(page.contains(".SH NAME\nx\\-y \\- Store keys\n.SH SYNOPSIS\n.nf\nx <COMMAND>\n"), "{page}");
        assert!(page.contains("\n.SH \"Options\"\n.nf\n  \\-h, \\-\\-help\n\\&.end\n"), "{page}");
    }
}
