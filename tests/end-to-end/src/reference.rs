//! Generates the references of commands, settings and metrics in `docs/reference`, and compares them with the committed
//! pages. `UPDATE_GOLDEN=1` rewrites the pages.

use clap::{Arg, Command, CommandFactory};
use fulcrum_api::config::Keys;
use fulcrum_metadata::etcd::EtcdConfig;
use fulcrum_router::RouterConfig;
use fulcrum_server::audit::AuditConfig;
use fulcrum_server::auth::AuthConfig;
use fulcrum_server::config::ServerConfig;
use fulcrum_server::listener::ConnectionsConfig;
use fulcrum_server::metrics::Declaration;
use fulcrum_server::telemetry::TelemetryConfig;
use fulcrum_server::tls::TlsConfig;
use fulcrum_shard_node::config::{LimitsConfig, ShardNodeConfig, SlowReplicasConfig, TimesConfig};
use serde_json::{Value, json};
use std::collections::BTreeSet;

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
        text.extend(own.iter().copied().filter(|own| !own.is_hide_set()).map(argument_row));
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

fn keys_of_subsection(name: &str) -> Keys {
    match name {
        "connections" => ConnectionsConfig::KEYS,
        "limits" => LimitsConfig::KEYS,
        "slow_replicas" => SlowReplicasConfig::KEYS,
        "times" => TimesConfig::KEYS,
        _ => panic!("add the subsection {name} here"),
    }
}

/// Describes the keys of a section. `defaults` is its default value, which lacks the fields that serde skips.
fn setting_rows(keys: Keys, defaults: &Value, prefix: &str) -> String {
    let rows = |(key, comment): &(&str, &str)| match defaults.get(key) {
        Some(section @ Value::Object(_)) => setting_rows(keys_of_subsection(key), section, &format!("{prefix}{key}.")),
        Some(Value::Null) => format!("| `{prefix}{key}` | |{comment} |\n"),
        Some(default) => format!("| `{prefix}{key}` | `{default}` |{comment} |\n"),
        None => String::new(),
    };
    keys.iter().map(rows).collect()
}

#[test]
fn the_reference_of_settings_is_current() {
    let sections = [
        ("shard_node", ShardNodeConfig::KEYS, json!(ShardNodeConfig { node: 0, ..Default::default() })),
        ("router", RouterConfig::KEYS, json!(RouterConfig::default())),
        ("coordinator", ServerConfig::KEYS, json!(ServerConfig::default())),
        ("etcd", EtcdConfig::KEYS, json!(EtcdConfig::default())),
        ("tls", TlsConfig::KEYS, json!(TlsConfig::default())),
        ("auth", AuthConfig::KEYS, json!(AuthConfig::default())),
        ("audit", AuditConfig::KEYS, json!(AuditConfig::default())),
        ("telemetry", TelemetryConfig::KEYS, json!(TelemetryConfig::default())),
    ];
    let tables = sections.map(|(section, keys, defaults)| {
        let rows = setting_rows(keys, &defaults, "");
        format!("\n## `[{section}]`\n\n| key | default | meaning |\n| --- | --- | --- |\n{rows}")
    });
    compare("settings", &tables.concat());
}

fn metric_row(Declaration { name, kind, labels, help }: &Declaration) -> String {
    let kinds = ["counter", "gauge", "histogram"];
    let kind = kinds.iter().find(|word| kind.to_lowercase().contains(*word)).unwrap();
    format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "))
}

#[test]
fn the_reference_of_metrics_is_current() {
    let rows = String::from_iter(BTreeSet::from_iter(Declaration::all().map(metric_row)));
    compare("metrics", &format!("\n| metric | type | labels | meaning |\n| --- | --- | --- | --- |\n{rows}"));
}
