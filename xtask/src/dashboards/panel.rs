//! The parts of a Grafana dashboard that the checks read.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::workspace::entries_of;

/// The folder with the dashboards, one JSON file each.
pub(super) const FOLDER: &str = "deploy/helm/fulcrum/dashboards";
/// The value of a dashboard variable that selects all series, including series that lack the variable's label.
pub(super) const ALL: &str = ".*";

#[derive(Deserialize)]
pub(super) struct Dashboard {
    pub(super) title: String,
    templating: Templating,
    panels: Vec<Panel>,
}

#[derive(Deserialize)]
struct Templating {
    list: Vec<Variable>,
}

/// A dashboard variable, shown as a selector at the top: data source, cluster, keyspace or node.
#[derive(Deserialize)]
pub(super) struct Variable {
    pub(super) name: String,
    /// The variable's query, in the form `label_values(SERIES, LABEL)`. `None` for the data source variable.
    definition: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Panel {
    pub(super) title: String,
    /// The queries of the panel. Empty for a Grafana row.
    #[serde(default, rename = "targets")]
    pub(super) queries: Vec<Query>,
    /// The panels of a collapsed row.
    #[serde(default)]
    panels: Vec<Panel>,
}

#[derive(Deserialize)]
pub(super) struct Query {
    pub(super) expr: String,
    #[serde(rename = "legendFormat")]
    pub(super) legend: String,
    /// Whether this is an instant query, which a table evaluates once. Other panels evaluate queries over the selected
    /// time range.
    #[serde(default)]
    pub(super) instant: bool,
}

impl Dashboard {
    /// Reads all dashboards, in the order of their file names.
    pub(super) fn load_all(root: &Path) -> Result<Vec<Self>> {
        let load = |file: &PathBuf| {
            let text = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
            serde_json::from_slice(&text).with_context(|| format!("cannot parse {}", file.display()))
        };
        entries_of(&root.join(FOLDER))?.iter().map(load).collect()
    }

    /// All panels with queries, including those of collapsed rows.
    pub(super) fn panels(&self) -> impl Iterator<Item = &Panel> {
        let panels = self.panels.iter();
        let panels = panels.flat_map(|panel| std::iter::once(panel).chain(&panel.panels));
        panels.filter(|panel| !panel.queries.is_empty())
    }

    /// Returns the dashboard variables whose values come from a metric label, as pairs of variable name and series
    /// selector.
    pub(super) fn variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.templating.list.iter().filter_map(Variable::series)
    }
}

impl Variable {
    fn series(&self) -> Option<(&str, &str)> {
        let arguments = self.definition.as_deref()?.strip_prefix("label_values(")?;
        let (series, _) = arguments.rsplit_once(',')?;
        Some((&self.name, series))
    }
}
