//! Adds a hint to the error for a wrong command line, such as a command or an option of another store.
//!
//! For example, `fulcrum set` gets the hint to use `fulcrum put`. The first of these sources that applies is used:
//!
//! 1. the table of known mistakes;
//! 2. a command with the same meaning, or an explanation of an extra word;
//! 3. clap's suggestion for a typo;
//! 4. the list of subcommands, or an example.

use super::Cli;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory, Error};
use std::ffi::OsString;

/// Verbs with one meaning. If a user types one of them, the hint names the commands among the others.
const SYNONYMS: [&str; 8] = [
    "create add new make mk init save",
    "list ls all",
    "show get describe info inspect status report",
    "drop remove revoke delete del rm destroy",
    "alter set update edit change modify rights",
    "scale resize split reshard",
    "run exec begin start play",
    "verify check",
];

/// A known mistake. Its lists are separated by spaces.
struct Mistake {
    /// The commands in which it occurs. `*` stands for every command.
    commands: &'static str,
    wrong_words: &'static str,
    hint: &'static str,
}

const fn mistake(commands: &'static str, wrong_words: &'static str, hint: &'static str) -> Mistake {
    Mistake { commands, wrong_words, hint }
}

/// The first match counts.
const MISTAKES: &[Mistake] = &[
    mistake("fulcrum", "set write insert update add", "`fulcrum put KEYSPACE KEY VALUE` writes a key"),
    mistake("fulcrum", "read cat fetch exists", "`fulcrum get KEYSPACE KEY` reads a key"),
    mistake("fulcrum", "del rm remove unset", "`fulcrum delete KEYSPACE KEY` deletes a key"),
    mistake(
        "fulcrum",
        "ls list keys range",
        "`fulcrum scan KEYSPACE` lists keys; `fulcrum keyspace list` lists keyspaces",
    ),
    mistake("fulcrum", "keyspaces tables databases namespaces buckets", "`fulcrum keyspace list` lists the keyspaces"),
    mistake("fulcrum", "count dbsize", "`fulcrum scan KEYSPACE --count` counts keys"),
    mistake(
        "fulcrum",
        "inc incr incrby decr decrby decrement",
        "`fulcrum increment KEYSPACE KEY -1` changes a counter",
    ),
    mistake(
        "fulcrum",
        "expire ttl setex lease",
        "`fulcrum put KEYSPACE KEY VALUE --ttl 30s` sets an expiry; `fulcrum touch KEYSPACE KEY --ttl 1h` extends it",
    ),
    mistake(
        "fulcrum",
        "clear truncate flush flushdb flushall",
        "`fulcrum delete-range KEYSPACE --all` deletes every key",
    ),
    mistake("fulcrum", "subscribe tail follow", "`fulcrum watch KEYSPACE` prints changes"),
    mistake("fulcrum", "transaction tx begin multi batch mget mset", "`fulcrum txn run FILE` runs a transaction"),
    mistake("fulcrum", "start serve server run up init", "`fulcrum dev` runs a cluster on this machine"),
    mistake("fulcrum", "info health ping stats cluster endpoint member members nodes group groups shards", STATUS),
    mistake("fulcrum", "snapshot save", "`fulcrum backup create DIRECTORY` creates a backup"),
    mistake("fulcrum", "dump load", "`fulcrum export KEYSPACE FILE` and `fulcrum import KEYSPACE FILE` copy records"),
    mistake("fulcrum", "auth login user role", "clients authenticate with tokens; see `fulcrum token --help`"),
    mistake("fulcrum", "version", "`fulcrum --version` prints the version"),
    mistake("node", "list ls show status info", STATUS),
    mistake("node", "add join start", "start the program fulcrum-shard-node; it joins the cluster by itself"),
    mistake("failover", "list ls", "`fulcrum failover report` lists the failovers"),
    mistake("delete", "--prefix --start --end --all --recursive -r", DELETE_RANGE),
    mistake(
        "get",
        "--prefix --start --end --all --limit --keys-only",
        "`fulcrum scan KEYSPACE --prefix TEXT` reads a range",
    ),
    mistake("cas", "--version --if-version", "`--expect-version N` writes only if the key has that version"),
    mistake("get scan", "--watch --follow -f", "`fulcrum watch KEYSPACE` prints changes"),
    mistake("get scan export", "--consistency --stale", "`--level eventual` selects a consistency level"),
    mistake("scan delete-range", "--from --to --from-key", "`--start KEY` and `--end KEY` select a range"),
    mistake("put", "--if-version --if-absent --if-not-exists --nx --expect --expect-version --expect-absent", CAS),
    mistake("put cas increment touch", "--expire --expires --ex --lease", "`--ttl 30s` lets the value expire"),
    mistake("put cas", "--keepttl --keep-ttl --ignore-lease", "`--keep-expiry` keeps the expiry of the key"),
    mistake("create scale", "--shards --partitions", "`--groups N` sets the number of shard groups"),
    mistake("alter", "--groups --shards", "`fulcrum keyspace scale KEYSPACE --groups 16` adds groups"),
    mistake("dev lab", "--port -p --host --address", "`--listen HOST:PORT` sets the address of the router"),
    mistake(
        "*",
        "--endpoint --endpoints --host --port --server --address --url",
        "`--router HOST:PORT` selects the cluster",
    ),
    mistake("*", "--json --format --write-out", "`-o json` prints JSON"),
    mistake("*", "--timeout", "`--deadline 10s` limits the time of a request"),
];

const STATUS: &str = "`fulcrum status` shows the nodes and groups";
const DELETE_RANGE: &str = "`fulcrum delete-range KEYSPACE --prefix TEXT` deletes a range";
const CAS: &str = "`fulcrum cas KEYSPACE KEY VALUE --expect-absent` writes only if a condition holds";

/// Returns the error of the command line `words` with a hint, or the help if the command is missing.
pub(super) fn explain(mut error: Error, words: &[OsString]) -> Error {
    // Find the wrong word, and the command in which it occurs.
    let wrong = error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg));
    let wrong = wrong.map(ToString::to_string).unwrap_or_default();
    let mut root = Cli::command();
    root.build();
    let command = reached_command(&root, words, &wrong);

    let hint = match error.kind() {
        ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
            if command.get_name() == root.get_name() =>
        {
            return super::help::grouped().try_get_matches_from(["fulcrum", "--help"]).err().unwrap_or(error);
        }
        ErrorKind::InvalidSubcommand => known_mistake(command, &wrong).or_else(|| other_command(command, &wrong)),
        ErrorKind::UnknownArgument => known_mistake(command, &wrong).or_else(|| extra_word(command, &wrong)),
        ErrorKind::MissingRequiredArgument => None,
        _ => return error,
    };

    // A specific hint replaces the suggestions of clap. Without one, clap explains a typo better than the overview.
    let similar_names = [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg];
    let is_typo = similar_names.iter().filter_map(|kind| error.get(*kind)).any(|names| !names.to_string().is_empty());
    let hints = match (hint, error.get(ContextKind::Suggested)) {
        (Some(hint), _) => vec![hint.into()],
        (None, _) if is_typo => return error,
        (None, Some(ContextValue::StyledStrs(own))) => own.iter().cloned().chain([overview(command).into()]).collect(),
        (None, _) => vec![overview(command).into()],
    };

    for kind in similar_names {
        error.remove(kind);
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(hints));
    error.insert(ContextKind::Usage, ContextValue::StyledStr(command.clone().render_usage()));
    error
}

/// Returns the innermost command that `words` name before the wrong word.
fn reached_command<'a>(root: &'a Command, words: &[OsString], wrong: &str) -> &'a Command {
    let mut command = root;
    for word in words.iter().skip(1) {
        match command.find_subcommand(word) {
            Some(inner) => command = inner,
            None if word == wrong => break,
            None => {}
        }
    }
    command
}

/// Whether a list that is separated by spaces contains `word`, in any case.
fn has_word(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed.eq_ignore_ascii_case(word))
}

/// Returns the hint of the first entry of [`MISTAKES`] that applies.
fn known_mistake(command: &Command, wrong: &str) -> Option<String> {
    for mistake in MISTAKES {
        let applies = mistake.commands == "*" || has_word(mistake.commands, command.get_name());
        if applies && has_word(mistake.wrong_words, wrong) {
            return Some(mistake.hint.to_owned());
        }
    }
    None
}

/// Names the commands that differ from `wrong` only by case, lie one level deeper, or have the same meaning.
fn other_command(command: &Command, wrong: &str) -> Option<String> {
    let synonyms = SYNONYMS.into_iter().filter(|verbs| has_word(verbs, wrong));
    for names in [wrong].into_iter().chain(synonyms) {
        let commands = commands_named(command, names);
        if !commands.is_empty() {
            return Some(format!("use {}", commands.join(" or ")));
        }
    }
    None
}

/// Returns the quoted command line of each child and grandchild of `parent` that has one of these names.
fn commands_named(parent: &Command, names: &str) -> Vec<String> {
    let children = || parent.get_subcommands().filter(|child| child.get_name() != "help");
    children()
        .chain(children().flat_map(Command::get_subcommands))
        .filter(|command| has_word(names, command.get_name()))
        .filter_map(Command::get_bin_name)
        .map(|name| format!("`{name}`"))
        .collect()
}

/// Explains a word after the last argument of a command.
fn extra_word(command: &Command, word: &str) -> Option<String> {
    if word.starts_with('-') {
        return None;
    }
    Some(match command.get_name() {
        "scan" | "delete-range" => format!("to select the keys that begin with '{word}', use `--prefix {word}`"),
        "put" => "put a value with spaces in quotes; `--ttl 30s` lets it expire".to_owned(),
        "get" | "delete" => "the command takes one key; `fulcrum txn run` handles several".to_owned(),
        "lock" => format!("put `--` before the program: `fulcrum lock KEYSPACE KEY -- {word}`"),
        _ => return None,
    })
}

/// Returns the subcommands of a command, or else its first example.
fn overview(command: &Command) -> String {
    if command.is_subcommand_required_set() {
        let names: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        return format!("the commands are {}", names.join(", "));
    }

    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let example = help.lines().map(str::trim).find(|line| line.starts_with("fulcrum "));
    format!("an example is `{}`", example.unwrap_or("fulcrum help put"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, Error> {
        crate::args::parse(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn common_mistakes_get_a_useful_answer() {
        for (line, expected) in [
            ("help put", "Usage: fulcrum put"),
            ("-o json set k x v", "`fulcrum put "),
            ("ls", "`fulcrum keyspace list`"),
            ("version", "`fulcrum --version`"),
            ("GET k x", "use `fulcrum get`"),
            ("drain n2", "use `fulcrum node drain`"),
            ("create keyspace k", "`fulcrum keyspace create`"),
            ("stauts", "'status'"),
            ("keyspace delete k", "use `fulcrum keyspace drop`"),
            ("keyspace set k", "use `fulcrum keyspace alter`"),
            ("keyspace xyz", "the commands are create, alter"),
            ("node ls", "`fulcrum status`"),
            ("delete k --prefix a", "`fulcrum delete-range "),
            ("delete --prefix=a k", "`fulcrum delete-range "),
            ("scan shop user/", "`--prefix user/`"),
            ("scan shop scan", "`--prefix scan`"),
            ("--endpoints a:1 status", "`--router "),
            ("put k x -y", "'-- -y'"),
            ("get x", "`fulcrum get users alice"),
            ("get k x --level bounded:500", "the unit is missing"),
        ] {
            let answer = parse(&format!("fulcrum {line}")).unwrap_err().to_string();
            assert!(answer.contains(expected), "{line}: {answer}");
        }
    }

    #[test]
    fn the_commands_in_hints_are_valid() {
        let quoted = MISTAKES.iter().flat_map(|mistake| mistake.hint.split('`'));
        for line in quoted.filter(|part| part.starts_with("fulcrum ")) {
            assert!(!parse(line).is_err_and(|error| error.use_stderr()), "{line}");
        }
    }

    #[test]
    fn no_command_prints_the_help_but_half_a_command_fails() {
        for line in ["fulcrum", "fulcrum --router a:1"] {
            assert_eq!(parse(line).unwrap_err().kind(), ErrorKind::DisplayHelp, "{line}");
        }
        for line in ["fulcrum backup", "fulcrum backup --router a:1"] {
            assert!(parse(line).unwrap_err().use_stderr(), "{line}");
        }
    }
}
