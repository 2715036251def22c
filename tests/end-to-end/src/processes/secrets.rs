//! Passes secrets and control codes to every flag and setting of the services. None may reach their output raw.

use crate::processes::support::program;
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::Process;
use std::net::TcpListener;
use std::process::Command;

/// It is part of each secret.
const MARK: &str = "5ec2e75ec2e7";
/// Each program, and the sections of the settings that the test gives to it.
const PROGRAMS: [(&str, &[&str]); 3] = [
    ("fulcrum-shard-node", &["shard_node"]),
    ("fulcrum-coordinator", &["coordinator"]),
    ("fulcrum-router", &["router", "etcd", "tls", "auth", "audit", "telemetry"]),
];
/// Another test keeps this page equal to the declarations of the settings.
const SETTINGS: &str = include_str!("../../../../docs/reference/settings.md");

fn token() -> String {
    format!("fulcrum_00000000000000ff_{MARK:a<64}")
}

/// Returns both outputs, after it has checked them.
fn harmless_output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!text.contains(MARK) && !text.contains(['\x1b', '\u{9b}']), "{command:?}: {text:?}");
    assert!(!text.contains("\nforged"), "{command:?}: {text:?}");
    text
}

/// Returns the variable of each setting in a section.
fn variables_of(section: &str) -> impl Iterator<Item = String> {
    let (_, rest) = SETTINGS.split_once(&format!("## `[{section}]`")).unwrap();
    let keys = rest.lines().take_while(|line| !line.starts_with("## ")).filter_map(|line| line.strip_prefix("| `"));
    keys.map(move |row| {
        format!("FULCRUM.{section}.{}", row.split('`').next().unwrap()).replace('.', "__").to_uppercase()
    })
}

/// With `--check`, a service contacts nothing.
#[test]
#[ignore = "slow"]
fn no_flag_and_no_setting_reaches_an_error_raw() {
    let mut masked = 0;
    for secret in [token(), format!("http://user:{MARK}@127.0.0.1/\nforged\x1b]0;title\x07\u{9b}2J")] {
        for (name, sections) in PROGRAMS {
            let checking = || {
                let mut command = program(name);
                command.env_clear().arg("--check");
                command
            };
            let help = harmless_output(checking().arg("--help").env("FULCRUM_CONFIG", token()));
            let flags = help.lines().filter_map(|line| line.split_whitespace().next());
            for flag in flags.filter(|word| word.starts_with("--")) {
                masked += harmless_output(checking().args([flag, &secret])).matches("***").count();
            }

            let others = ["FULCRUM_CONFIG", "FULCRUM__CLUSTER_ID", "FULCRUM__NODES"].map(str::to_owned);
            for variable in sections.iter().flat_map(|section| variables_of(section)).chain(others) {
                masked += harmless_output(checking().env(variable, &secret)).matches("***").count();
            }
        }
    }
    assert!(masked > 100, "most errors quote their input, but only {masked} have a mask");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_starting_router_logs_no_secret() {
    let folder = tempfile::tempdir().unwrap();
    let etcd = TcpListener::bind("127.0.0.1:0").unwrap();
    let router = || {
        let mut command = program("fulcrum-router");
        command.env_clear().env("XDG_STATE_HOME", folder.path()).args(["--listen", "127.0.0.1:0"]);
        command.arg(format!("--etcd=http://user:{MARK}@{}", etcd.local_addr().unwrap()));
        command
    };

    let failed = harmless_output(router().env("FULCRUM__AUTH__INTERNAL_SECRET_FILE", token()));
    assert!(failed.contains("fulcrum_00000000000000ff_***"), "{failed}");

    let waiting = Process::start(router(), &folder.path().join("log")).unwrap();
    eventually!("the router names etcd", waiting.log().contains("using etcd"));
    assert!(waiting.log().contains("http://user:***@") && !waiting.log().contains(MARK), "{}", waiting.log());
}
