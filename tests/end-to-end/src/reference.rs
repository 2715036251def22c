//! Generates the references of commands, settings and metrics in `docs/reference`, and compares them with the committed
//! pages. `UPDATE_GOLDEN=1` rewrites the pages.
//!
//! A program can read neither its doc comments nor the metrics that have no series yet. Both come from the source text.

use clap::{Arg, Command, CommandFactory};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Compares the part of a page that follows its hand-written introduction.
fn compare(name: &str, generated: &str) {
    let path = format!("{ROOT}/docs/reference/{name}.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (introduction, committed) = page.split_once("-->\n").unwrap();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, format!("{introduction}-->\n{generated}")).unwrap();
    } else {
        assert!(committed == generated, "{name}.md is out of date; run this test with UPDATE_GOLDEN=1");
    }
}

/// Returns the Rust code below a path, without tests.
fn code(path: &Path) -> String {
    if path.ends_with("tests") || path.ends_with("tests.rs") {
        String::new()
    } else if let Ok(entries) = path.read_dir() {
        entries.map(|entry| code(&entry.unwrap().path())).collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        std::fs::read_to_string(path).unwrap().split("\nmod tests {").next().unwrap().to_owned()
    } else {
        String::new()
    }
}

fn code_of_services() -> String {
    ["common", "router", "coordinator", "shard-node"].map(|folder| code(&Path::new(ROOT).join(folder))).concat()
}

fn argument_row(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut help = argument.get_help().unwrap().to_string();
    if let (true, [default]) = (argument.get_action().takes_values(), argument.get_default_values()) {
        help += &format!(" [default: {}]", default.display());
    }
    if let Some(variable) = argument.get_env() {
        help += &format!(" [env: {}]", variable.display());
    }
    format!("| `{short}{argument}` | {help} |\n")
}

/// Describes a command and its subcommands. Omits the `inherited` arguments, which a parent has described.
fn command_sections(command: &Command, inherited: &[&str]) -> String {
    let about = command.get_long_about().or(command.get_about()).unwrap();
    let mut text = format!("\n## `{}`\n\n{about}\n", command.get_bin_name().unwrap_or("fulcrum"));
    let own: Vec<_> = command.get_arguments().filter(|own| !inherited.contains(&own.get_id().as_str())).collect();
    if !own.is_empty() {
        text += "\n| argument | meaning |\n| --- | --- |\n";
        text.extend(own.iter().copied().map(argument_row));
    }
    text += &format!("\n```text\n{}\n```\n", command.get_after_long_help().or(command.get_after_help()).unwrap());
    let global = own.iter().filter(|own| own.is_global_set()).map(|own| own.get_id().as_str());
    let inherited: Vec<_> = global.chain(inherited.iter().copied()).collect();
    let subcommands = command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help");
    text.extend(subcommands.map(|subcommand| command_sections(subcommand, &inherited)));
    text
}

#[test]
fn the_reference_of_commands_is_current() {
    let mut command = fulcrum_cli::args::Cli::command();
    command.build();
    compare("commands", &command_sections(&command, &["help", "version"]));
}

/// Describes the fields of the struct `name`. `defaults` is its default value, which lacks the fields that serde skips.
fn setting_rows(code: &str, name: &str, defaults: &Value, prefix: &str) -> String {
    let (_, rest) = code.split_once(&format!("pub struct {name} {{\n")).unwrap();
    let (mut rows, mut comment) = (String::new(), String::new());
    for line in rest.lines().map(str::trim).take_while(|line| *line != "}") {
        if let Some(text) = line.strip_prefix("///") {
            comment += text;
        } else if let Some((key, kind)) = line.strip_prefix("pub ").and_then(|field| field.split_once(": ")) {
            match defaults.get(key) {
                Some(section @ Value::Object(_)) => {
                    let name = kind.trim_end_matches(',').rsplit("::").next().unwrap();
                    rows += &setting_rows(code, name, section, &format!("{prefix}{key}."));
                }
                Some(Value::Null) => rows += &format!("| `{prefix}{key}` | |{comment} |\n"),
                Some(default) => rows += &format!("| `{prefix}{key}` | `{default}` |{comment} |\n"),
                None => {}
            }
            comment.clear();
        }
    }
    rows
}

#[test]
fn the_reference_of_settings_is_current() {
    let code = code_of_services();
    let node = fulcrum_shard_node::ShardNodeConfig { node: 0, ..Default::default() };
    // `$section` is the struct in the macro `declare_server_config`.
    let sections = [
        ("shard_node", "ShardNodeConfig", json!(node)),
        ("router", "$section RouterConfig", json!(fulcrum_router::RouterConfig::default())),
        ("coordinator", "$section", json!(fulcrum_server::config::ServerConfig::default())),
        ("etcd", "EtcdConfig", json!(fulcrum_metadata::etcd::EtcdConfig::default())),
        ("tls", "TlsConfig", json!(fulcrum_server::tls::TlsConfig::default())),
        ("auth", "AuthConfig", json!(fulcrum_server::auth::AuthConfig::default())),
        ("audit", "AuditConfig", json!(fulcrum_server::audit::AuditConfig::default())),
        ("telemetry", "TelemetryConfig", json!(fulcrum_server::telemetry::TelemetryConfig::default())),
    ];
    let tables = sections.map(|(section, structs, defaults)| {
        let rows: String = structs.split(' ').map(|name| setting_rows(&code, name, &defaults, "")).collect();
        format!("\n## `[{section}]`\n\n| key | default | meaning |\n| --- | --- | --- |\n{rows}")
    });
    compare("settings", &tables.concat());
}

fn metric_row(name: &str, is_histogram: bool, labels: &str, help: &str) -> String {
    let kind = match name {
        _ if is_histogram => "histogram",
        _ if name.ends_with("_total") => "counter",
        _ => "gauge",
    };
    format!("| `{name}` | {kind} | {labels} | {help} |\n")
}

#[test]
fn the_reference_of_metrics_is_current() {
    let code = code_of_services();
    let lines: Vec<_> = code.lines().map(str::trim).filter(|line| !line.starts_with("//")).collect();
    let code = lines.join(" ").replace("\\ ", "");
    let mut rows = BTreeSet::new();
    for block in code.split("declare_metrics! {").skip(1) {
        // A block reads `struct Name("prefix") { name: Type[labels](buckets) = "help", ... }`.
        let parts: Vec<_> = block.split('"').collect();
        for metric in parts[2..].chunks(2).take_while(|metric| !metric[0].contains('}')) {
            let (field, kind) = metric[0].split_once(": ").unwrap();
            let name = [parts[1], field.rsplit(' ').next().unwrap()].concat();
            let labels = kind.split('(').next().unwrap().split(['[', ']']).nth(1).unwrap_or("");
            rows.insert(metric_row(&name, kind.contains("Histogram"), labels, metric[1]));
        }
    }
    // A single metric reads `add("name", "help", &["label"])`, or takes its help from the preceding string.
    for parts in code.split('"').collect::<Vec<_>>().windows(7) {
        let (call, name) = (parts[1].trim_end(), parts[2]);
        if name.starts_with("fulcrum_") && (call.ends_with(".add(") || call.ends_with(".gauge_read_by(")) {
            let (help, rest) =
                if parts[3].starts_with(", help") { (parts[0], &parts[3..]) } else { (parts[4], &parts[5..]) };
            rows.insert(metric_row(name, false, if rest[0].ends_with("&[") { rest[1] } else { "" }, help));
        }
    }
    compare(
        "metrics",
        &format!("\n| metric | type | labels | meaning |\n| --- | --- | --- | --- |\n{}", String::from_iter(rows)),
    );
}
