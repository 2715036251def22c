//! Checks of dashboards, alert rules and runbooks that need no cluster.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::workspace::root;

const FOLDER: &str = "deploy/helm/fulcrum/dashboards";
/// The value of a variable that selects all series, including those that lack its label.
const ALL: &str = ".*";
const RULES: &str = "deploy/prometheus/rules";
const RECORDING: &str = "deploy/prometheus/rules/recording.yml";
const ALERTS: &str = "deploy/prometheus/rules/alerts.yml";
const GUIDES: &str = "docs/guides";
const RUNBOOKS: &str = "docs/runbooks";
/// Lists every metric that a service registers. A test keeps it current.
const REFERENCE: &str = "docs/reference/metrics.md";
/// The units of Grafana's grid, of 38 pixels each, that fit below its header in a window of 900 pixels.
const SCREEN_HEIGHT: u64 = 20;

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn files(folder: &str) -> Vec<String> {
    let entries = std::fs::read_dir(root().join(folder)).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.map(|name| format!("{folder}/{name}")).collect()
}

/// Returns the words in an expression or text that look like Fulcrum metric names. This includes the names of recording
/// rules, which contain colons.
fn metrics(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':'));
    words.filter(|word| word.starts_with("fulcrum_") || word.contains(":fulcrum_")).collect()
}

/// Removes the suffix that a series of a histogram adds to the name of its metric.
fn base_name(series: &str) -> &str {
    ["_bucket", "_sum", "_count"].iter().find_map(|end| series.strip_suffix(end)).unwrap_or(series)
}

fn exists(metric: &str, registered: &BTreeSet<&str>, rules: &str) -> bool {
    rules.contains(&format!("record: {metric}\n")) || registered.contains(base_name(metric))
}

/// Returns the Rust tests of the workspace: whole files, and the modules `tests` of other files.
fn rust_tests() -> String {
    let mut tests = String::new();
    for path in crate::tidy::listed(root()).unwrap() {
        if !path.ends_with(".rs") {
            continue;
        }
        let text = read(&path);
        let is_test_file = path.split(['/', '.']).any(|part| part == "tests");
        let start = if is_test_file { 0 } else { text.find("\nmod tests {").unwrap_or(text.len()) };
        tests += &text[start..];
    }
    // An escaped line break would otherwise become part of the next name.
    tests.replace("\\n", " ")
}

#[test]
fn every_metric_occurs_in_a_dashboard_rule_guide_or_test() {
    let paths =
        [FOLDER, RULES, RUNBOOKS, GUIDES].into_iter().flat_map(files).filter(|path| root().join(path).is_file());
    let text: String = paths.map(|path| read(&path)).chain([rust_tests()]).collect();
    let used: BTreeSet<&str> = metrics(&text).into_iter().map(base_name).collect();

    let reference = read(REFERENCE);
    let registered = metrics(reference.split_once("-->").unwrap().1);
    let unused: Vec<_> = registered.difference(&used).collect();
    assert!(unused.is_empty(), "show these metrics to operators, or delete them: {unused:#?}");
}

#[test]
fn every_metric_in_dashboards_rules_and_runbooks_exists() {
    let reference = read(REFERENCE);
    let registered = metrics(reference.split_once("-->").unwrap().1);
    let rules = [RECORDING, ALERTS].map(read).concat();
    let mut unknown = Vec::new();
    for path in [files(FOLDER), files(RUNBOOKS), vec![RECORDING.to_owned(), ALERTS.to_owned()]].concat() {
        let text = read(&path);
        for metric in metrics(&text).into_iter().filter(|name| !exists(name, &registered, &rules)) {
            unknown.push(format!("{path}: {metric}"));
        }
    }
    assert!(unknown.is_empty(), "no service and no rule defines:\n{}", unknown.join("\n"));
    assert!(!exists("fulcrum_router_misspelt_total", &registered, &rules));
}

#[test]
fn dashboards_are_complete_and_work_with_any_data_source() {
    for path in files(FOLDER) {
        let json: Value = serde_json::from_str(&read(&path)).unwrap();
        let uid = json["uid"].as_str().unwrap();
        assert_eq!(path, format!("{FOLDER}/{uid}.json"), "the file is named after the uid");
        let panels = panels_of(&json);
        let ids: BTreeSet<u64> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
        assert_eq!(ids.len(), panels.len(), "{path}: two panels have the same id");
        for panel in panels.iter().filter(|panel| panel["type"] != "row") {
            for needed in [&panel["title"], &panel["description"], &panel["targets"][0]["expr"]] {
                assert!(needed.as_str().is_some_and(|text| !text.is_empty()), "{path}: {panel}");
            }
        }
        for variable in json["templating"]["list"].as_array().unwrap() {
            assert!(variable["includeAll"] != true || variable["allValue"] == ALL, "{path}: {variable}");
        }
        check_data_sources(&path, &json);
    }
}

/// The panels and rows of a dashboard, including the panels of collapsed rows.
fn panels_of(parent: &Value) -> Vec<&Value> {
    let children = parent["panels"].as_array().into_iter().flatten();
    children.flat_map(|child| std::iter::once(child).chain(panels_of(child))).collect()
}

#[test]
fn the_dashboards_have_at_most_60_panels_and_open_on_one_screen() {
    let mut count = 0;
    for path in files(FOLDER) {
        let json: Value = serde_json::from_str(&read(&path)).unwrap();
        count += panels_of(&json).len();
        // Each collapsed row takes one unit below the panels.
        let rows = panels_of(&json).iter().filter(|panel| panel["collapsed"] == true).count() as u64;
        for panel in json["panels"].as_array().unwrap().iter().filter(|panel| panel["collapsed"] != true) {
            let bottom = panel["gridPos"]["y"].as_u64().unwrap() + panel["gridPos"]["h"].as_u64().unwrap();
            assert!(bottom + rows <= SCREEN_HEIGHT, "{path}: move {} into a collapsed row", panel["title"]);
        }
    }
    assert!(count <= 60, "{count} panels and rows");
}

fn check_data_sources(path: &str, json: &Value) {
    if let Some(source) = json.get("datasource") {
        assert_eq!(source["uid"], "${datasource}", "{path}: the reader selects the data source");
    }
    match json {
        Value::Array(list) => list.iter().for_each(|child| check_data_sources(path, child)),
        Value::Object(map) => map.values().for_each(|child| check_data_sources(path, child)),
        _ => {}
    }
}

#[test]
fn every_variable_in_a_query_is_defined() {
    for path in files(FOLDER) {
        let json: Value = serde_json::from_str(&read(&path)).unwrap();
        let variables = json["templating"]["list"].as_array().unwrap();
        let mut known: BTreeSet<&str> = variables.iter().map(|variable| variable["name"].as_str().unwrap()).collect();
        known.extend(["__rate_interval", "__range"]);
        for query in panels_of(&json).iter().filter_map(|panel| panel["targets"].as_array()).flatten() {
            for used in query["expr"].as_str().unwrap().split('$').skip(1) {
                let end = used.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
                let name = &used[..end.unwrap_or(used.len())];
                assert!(known.contains(name), "{path}: ${name} in {query}");
            }
        }
    }
}

#[test]
fn every_alert_has_a_runbook_and_tests() {
    let (alerts, list) = (read(ALERTS), read(&format!("{RUNBOOKS}/README.md")));
    let tests: String = files("deploy/prometheus/tests").iter().map(|path| read(path)).collect();
    let mut pages = BTreeSet::new();
    for alert in alerts.split("- alert: ").skip(1) {
        let name = alert.lines().next().unwrap();
        let url = alert.lines().find_map(|line| line.trim().strip_prefix("runbook_url: "));
        let url = url.unwrap_or_else(|| panic!("{name} has no runbook"));
        let page = format!("{RUNBOOKS}/{}", url.trim_end_matches('\'').rsplit('/').next().unwrap());
        assert!(read(&page).lines().next().unwrap().contains(name), "{page} is not about {name}");
        assert!(list.contains(name), "{RUNBOOKS}/README.md does not list {name}");
        // Each alert needs one test case in which it fires and one in which it does not.
        let cases = tests.matches(&format!("alertname: {name}")).count();
        assert!(cases >= 2, "{name} has {cases} tests");
        pages.insert(page);
    }
    assert_eq!(files(RUNBOOKS).len(), pages.len() + 1, "a runbook belongs to no alert");
}
