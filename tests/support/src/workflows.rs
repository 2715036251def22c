//! Reads the commands in `.github/workflows`, so that each program can check its own arguments there.

use std::fs;
use std::path::Path;
use std::process::Command;

/// Returns the arguments of each call of `command`, once for each value of its matrix.
///
/// # Panics
/// No workflow calls the command, or a call uses a matrix that is not a list on one line.
pub fn calls(command: &str) -> Vec<Vec<String>> {
    let mut calls = Vec::new();
    for file in Path::new(crate::ROOT).join(".github/workflows").read_dir().unwrap() {
        let workflow = fs::read_to_string(file.unwrap().path()).unwrap().replace("${{ github.run_number }}", "1");
        let steps = workflow.lines().filter(|line| !line.trim_start().starts_with('#'));
        for (_, arguments) in steps.filter_map(|line| line.split_once(command)) {
            calls.extend(expand(arguments, &workflow));
        }
    }

    assert!(!calls.is_empty(), "no workflow calls `{command}`");
    calls.iter().map(|call| call.split_whitespace().map(str::to_owned).collect()).collect()
}

/// Checks that a program knows these flags and their values. With `--help` behind them, it only parses them.
///
/// # Panics
/// The program rejects an argument.
pub fn assert_accepts(program: &str, arguments: &[String]) {
    let output = Command::new(program).args(arguments).arg("--help").output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn expand(call: &str, workflow: &str) -> Vec<String> {
    let Some((before, rest)) = call.split_once("${{ matrix.") else { return vec![call.to_owned()] };
    let (name, after) = rest.split_once(" }}").expect("the expression ends");
    let (_, list) = workflow.split_once(&format!(" {name}: [")).expect("the matrix is a list on one line");
    let (list, _) = list.split_once(']').expect("the list ends");

    let values = list.split(", ").map(|value| value.trim_matches('"'));
    values.flat_map(|value| expand(&format!("{before}{value}{after}"), workflow)).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_call_is_repeated_for_each_value_of_its_matrix() {
        let calls = super::expand("--kind ${{ matrix.kind }} -v", "  kind: [raft, \"moves\"]");
        assert_eq!(calls, ["--kind raft -v", "--kind moves -v"]);
    }
}
