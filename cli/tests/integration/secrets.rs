//! Passes secrets and control codes to every argument and variable of the command. None may reach its output raw.

use crate::support::{FULCRUM, text};
use clap::{Arg, CommandFactory};
use fulcrum_cli::args::Cli;
use std::net::TcpListener;
use std::process::{Command, Output, Stdio};
use tempfile::TempDir;

/// It is part of each secret.
const MARK: &str = "5ec2e75ec2e7";
/// It is part of each name with control codes, and follows a line feed.
const HOSTILE: &str = "\nforged\x1b]0;title\x07\u{9b}2J";
/// These commands open ports or contact Kubernetes. The test gives them only arguments that they reject.
const NOT_STARTED: [&str; 7] = ["dev", "demo", "lab", "tradeoff", "try", "console", "kubernetes"];
/// The variables that the command reads beside those of its arguments.
const VARIABLES: [&str; 3] = ["FULCRUM_TOKEN", "FULCRUM_ENCLOSING_LOCKS", "TMPDIR"];

/// An empty folder, and a server that closes each connection.
struct Sandbox {
    folder: TempDir,
    server: String,
}

impl Sandbox {
    fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || listener.incoming().for_each(drop));
        Self { folder: tempfile::tempdir().unwrap(), server }
    }

    /// A token is too long for a host name, so no resolver sends it.
    fn secrets(&self) -> [String; 2] {
        [format!("fulcrum_00000000000000ff_{MARK:a<64}"), format!("http://user:{MARK}@{}/{HOSTILE}", self.server)]
    }

    fn run(&self, words: &[impl AsRef<str>], variables: &[(&str, &str)]) -> Output {
        let mut command = Command::new(FULCRUM);
        command.current_dir(self.folder.path()).env_clear().stdin(Stdio::null());
        command.env("FULCRUM_ROUTER", &self.server).envs(variables.iter().copied());
        command.args(words.iter().map(AsRef::as_ref)).output().unwrap()
    }
}

/// The result of a command can name a file that it has created, whatever its name.
fn assert_harmless(output: &Output, input: impl std::fmt::Debug) {
    let (results, messages) = (text(&output.stdout), text(&output.stderr));
    assert!(!messages.contains(MARK), "{input:?}: {messages}");
    assert!(output.status.success() || !results.contains(MARK), "{input:?}: {results}");
    let all = results + &messages;
    assert!(!all.contains(['\x1b', '\x07', '\u{9b}']) && !all.contains("\nforged"), "{input:?}: {all:?}");
}

/// Adds a command line for each argument that takes a value. The other required arguments get the value 1.
fn add_lines(command: &clap::Command, path: &[String], secret: &str, lines: &mut Vec<Vec<String>>) {
    let arguments = || command.get_arguments().filter(|argument| argument.get_action().takes_values());
    for marked in arguments().filter(|argument| !argument.is_global_set()) {
        let precedes = |other: &Arg| other.is_positional() && other.get_index() < marked.get_index();
        let mut line = path.to_vec();
        for argument in arguments().filter(|other| *other == marked || other.is_required_set() || precedes(other)) {
            let value = if argument == marked { secret } else { "1" };
            line.extend(argument.is_last_set().then(|| "--".to_owned()));
            line.push(argument.get_long().map_or(value.to_owned(), |long| format!("--{long}={value}")));
        }
        lines.push(line);
    }
    for inner in command.get_subcommands().filter(|inner| inner.get_name() != "help") {
        add_lines(inner, &[path, &[inner.get_name().to_owned()]].concat(), secret, lines);
    }
}

#[test]
#[ignore = "slow"]
fn no_argument_of_a_command_reaches_the_output_raw() {
    let sandbox = Sandbox::new();
    let mut definition = Cli::command();
    definition.build();
    let check = |secret: String| {
        let mut lines = Vec::new();
        add_lines(&definition, &["--deadline=1ms".to_owned()], &secret, &mut lines);
        assert!(lines.len() > 200, "{}", lines.len());
        for line in lines {
            let words = ["fulcrum"].into_iter().chain(line.iter().map(String::as_str));
            let would_start = line.iter().any(|word| NOT_STARTED.contains(&word.as_str()));
            if !would_start || definition.clone().try_get_matches_from(words).is_err() {
                assert_harmless(&sandbox.run(&line, &[]), &line);
            }
        }
    };
    std::thread::scope(|scope| sandbox.secrets().map(|secret| drop(scope.spawn(|| check(secret)))));
}

#[test]
#[ignore = "slow"]
fn no_global_option_or_variable_reaches_the_output_raw() {
    let sandbox = Sandbox::new();
    let definition = Cli::command();
    let options = || definition.get_arguments().filter(|argument| argument.get_action().takes_values());
    let variables = Vec::from_iter(options().filter_map(|option| option.get_env()?.to_str()).chain(VARIABLES));

    for secret in sandbox.secrets() {
        assert_harmless(&sandbox.run(&[&secret], &[]), "the name of the command");
        for option in options().filter_map(Arg::get_long) {
            let deadline = if option == "deadline" { "-v" } else { "--deadline=1ms" };
            assert_harmless(&sandbox.run(&["status", "-vv", deadline, &format!("--{option}={secret}")], &[]), option);
        }
        for variable in &variables {
            let output = sandbox.run(&["status", "-o", "json", "--deadline=1ms"], &[(variable, &secret)]);
            assert_harmless(&output, variable);
        }

        let help = sandbox.run(&["--help"], &Vec::from_iter(variables.iter().map(|name| (*name, secret.as_str()))));
        let help = text(&help.stdout);
        assert!(help.contains("***") && !help.contains(MARK) && !help.contains('\u{9b}'), "{help}");
    }
}

#[test]
fn a_file_of_settings_is_not_quoted() {
    let sandbox = Sandbox::new();
    std::fs::write(sandbox.folder.path().join("router.toml"), format!("[etcd]\npassword = {MARK}")).unwrap();
    let output = sandbox.run(&["apply", "-f", "router.toml"], &[]);
    assert!(text(&output.stderr).contains("line 2, column"), "{output:?}");
    assert_harmless(&output, "apply");
}

#[test]
fn a_printed_command_works_with_any_path() {
    let sandbox = Sandbox::new();
    for folder in ["it's my $HOME", HOSTILE] {
        let created = sandbox.run(&["cert", "dev", "--dir", folder], &[]);
        assert_harmless(&created, folder);
        let printed = text(&created.stdout);
        let script = format!("{}test -f \"$FULCRUM_TLS_KEY\"", &printed[printed.find("export ").unwrap()..]);
        let pasted = Command::new("bash").current_dir(sandbox.folder.path()).args(["-c", &script]).status();
        assert!(pasted.unwrap().success(), "{script}");
    }
}
