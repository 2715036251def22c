//! `fulcrum try --weaken`: finds the weakest default level of each keyspace with which the command passes.

use super::cause::{label, selection};
use super::runner::{Run, Runner};
use crate::exit::CliError;
use crate::render::{Paint, Table, span};
use fulcrum_lab::trial::{Keyspaces, Savings, savings, weaker_levels};
use fulcrum_lab::{Topology, Zone};
use fulcrum_types::Level;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

const CAVEAT: &str = "A pass is only as good as the tests. One client object always reads its own writes at `session`, \
                      and two web workers do not.";

/// The result of the search.
#[derive(Serialize)]
pub(super) struct Levels {
    keyspaces: Vec<Row>,
    /// Whether all lowered levels have passed together. `None` if no run was left.
    pass_together: Option<bool>,
    /// The commands that apply the lowered levels.
    commands: Vec<String>,
    #[serde(skip)]
    round_trips: [Duration; 3],
}

/// The result for one keyspace, or for all with changing names.
#[derive(Serialize)]
struct Row {
    #[serde(skip)]
    selection: Keyspaces,
    keyspace: String,
    #[serde(serialize_with = "as_text")]
    present: Level,
    /// The weakest level that has passed.
    #[serde(serialize_with = "as_text")]
    passed: Level,
    /// The strongest level that has failed.
    failed: Option<String>,
    /// The last stale read at that level.
    why: Option<String>,
    /// What limits the result.
    note: Option<String>,
    saves: Option<Savings>,
}

fn as_text<S: serde::Serializer>(level: &Level, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(level)
}

/// Lowers one keyspace at a time, and then all that have passed together.
pub(super) async fn search(runner: &mut Runner<'_>, first: &Run) -> Result<Levels, CliError> {
    let pairs = [(Zone::A, Zone::B), (Zone::A, Zone::C), (Zone::B, Zone::C)];
    let three_regions = pairs.map(|(from, to)| Topology::ThreeRegions.round_trip(from, to));
    let round_trips = runner.args.round_trips.unwrap_or(three_regions);

    // A second run shows which names last.
    let calm = runner.calm().await?;
    let usages = first.report.keyspaces.iter();
    let selections = usages.map(|(name, usage)| (selection(name, first, calm.as_ref().unwrap_or(first)), usage));
    let mut rows = Vec::new();
    for (selection, usage) in BTreeMap::from_iter(selections) {
        let present = usage.keyspace.options.default_level;
        let keyspace = label(&selection).to_owned();
        let mut row =
            Row { selection, keyspace, present, passed: present, failed: None, why: None, note: None, saves: None };
        row.lower(runner).await?;
        if row.passed != present {
            row.saves = savings(&usage.keyspace, row.passed, round_trips);
        }
        rows.push(row);
    }

    let lowered = rows.iter().filter(|row| row.passed != row.present);
    let lowered = Vec::from_iter(lowered.map(|row| (row.selection.clone(), row.passed)));
    let mut pass_together = Some(true);
    if lowered.len() > 1 {
        let run = runner.again("with all lowered levels", |options| options.default_levels = lowered.clone()).await?;
        pass_together = run.map(|run| run.has_passed());
    }
    let command = |(keyspaces, level): &(Keyspaces, Level)| {
        let name = if let Keyspaces::Named(name) = keyspaces { name } else { "NAME" };
        format!("fulcrum keyspace alter {name} --default-level {level}")
    };
    Ok(Levels { keyspaces: rows, pass_together, commands: lowered.iter().map(command).collect(), round_trips })
}

impl Row {
    /// Tries the weaker levels, weakest first, until one passes.
    async fn lower(&mut self, runner: &mut Runner<'_>) -> Result<(), CliError> {
        for &level in weaker_levels(self.present) {
            let how = format!("with {} at {level}", self.keyspace);
            let run = runner.again(&how, |options| options.default_levels = vec![(self.selection.clone(), level)]);
            let Some(run) = run.await? else {
                self.note = Some(format!("no run was left for `{level}`; raise --runs"));
                return Ok(());
            };
            let mut usages = run.report.keyspaces.iter().filter(|(name, _)| self.selection.contains(name));
            let stale_read = usages.find_map(|(_, usage)| usage.stale_default_read.clone());
            if !run.has_passed() {
                self.failed = Some(level.to_string());
                self.why =
                    Some(stale_read.unwrap_or_else(|| "no read was stale, so the command may be flaky".to_owned()));
                continue;
            }

            if stale_read.is_none() && level == Level::Eventual {
                self.note =
                    Some("it had no reads at its default level that could be stale, so nothing was tested".to_owned());
                return Ok(());
            }
            if stale_read.is_none() {
                self.note =
                    Some(format!("it had no reads that could be stale at `{level}`; add a test with two clients"));
            }
            self.passed = level;
            return Ok(());
        }
        Ok(())
    }
}

impl Levels {
    pub(super) fn render(&self, paint: Paint) -> String {
        let mut table = Table::new(&[]).whole("keyspace").left(&["now", "weakest passed", "failed"]);
        table = table.right(&["get saves, ms", "scan saves, ms"]);
        let mut details = String::new();
        for Row { keyspace, present, passed, failed, why, note, saves, .. } in &self.keyspaces {
            let by_zone = |[a, b, c]: [u64; 3]| format!("{a} / {b} / {c}");
            let saved = [saves.map(|saves| by_zone(saves.get_ms)), saves.map(|saves| by_zone(saves.scan_ms))];
            let cells = [Some(keyspace.clone()), Some(present.to_string()), Some(passed.to_string()), failed.clone()];
            table.row(cells.into_iter().chain(saved).map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
            details.extend(why.iter().chain(note).map(|text| format!("{keyspace}: {text}\n")));
        }

        let mut text = format!("\n{}\n{details}", table.render(paint));
        if self.commands.is_empty() {
            return text + "No default level can be lowered with these tests.\n";
        }
        let [a_b, a_c, b_c] = self.round_trips.map(span);
        text += &format!(
            "\nSavings are for clients in the zones a / b / c, with primaries in a (a-b {a_b}, a-c {a_c}, b-c {b_c}).\n\
             In `sync`, a near backup already serves a linearizable get, unless its key is being written.\n{CAVEAT}\n\n"
        );
        text += match self.pass_together {
            Some(true) => "To apply these levels:\n",
            Some(false) => "These levels failed together, so apply only one of them:\n",
            None => "No run was left to try these levels together, so apply only one of them:\n",
        };
        self.commands.iter().fold(text, |text, command| text + &format!("  {}\n", paint.cyan(command)))
    }
}
