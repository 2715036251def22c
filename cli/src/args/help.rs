//! The text of `fulcrum --help`, which groups the commands by purpose. Clap itself prints only one list.

use super::Cli;
use clap::{Command, CommandFactory};

/// Each heading with its commands. The generator of manual pages reads the sections that begin with "Commands".
const SECTIONS: [(&str, &str); 6] = [
    ("Commands to try Fulcrum", "dev demo lab tradeoff bench"),
    ("Commands for one key", "get put delete cas increment append touch lock locks outcome"),
    ("Commands for many keys", "scan watch txn delete-range import export"),
    ("Commands for keyspaces", "keyspace apply advise try backup"),
    ("Commands to operate a cluster", "status node placement failover metadata upgrade"),
    ("Commands for setup and access", "setup token cert console completions"),
];

/// Returns the definition of the command line with the grouped help. It hides the commands from clap's own list, so
/// completions must use [`Cli::command`].
pub(super) fn grouped() -> Command {
    let root = Cli::command();
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();

    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in SECTIONS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names.split(' ') {
            let about = root.find_subcommand(name).and_then(Command::get_about).expect("the command is documented");
            template += &format!("  {literal}{name:14}{literal:#}{about}\n");
        }
    }

    root.help_template(template + "\n{all-args}{after-help}")
        .override_usage("fulcrum [OPTIONS] <COMMAND>")
        .mut_subcommands(|command| command.hide(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_one_line_within_80_columns() {
        let root = Cli::command();
        let mut shown = vec![(&root, grouped())];
        shown.extend(root.get_subcommands().map(|parent| (parent, parent.clone())));
        for (parent, definition) in shown {
            let help = definition.term_width(80).render_help().to_string();
            for command in parent.get_subcommands() {
                let about = command.get_about().unwrap().to_string();
                let lines = help.lines().filter(|line| line.ends_with(&about) && line.len() <= 80);
                assert_eq!(lines.count(), 1, "{} in:\n{help}", command.get_name());
            }
        }
    }
}
