//! `fulcrum try --weaken`: finds the weakest default level of each keyspace with which the command passes.

use super::cause::{label, selection};
use super::output::Output;
use super::runner::{Run, Runner};
use crate::exit::CliError;
use crate::render::{Paint, Table, span};
use fulcrum_advice::MIRROR_SUITS;
use fulcrum_lab::trial::{EventKind, Keyspaces, MirrorSavings, Savings, Usage, mirror_savings, savings, weaker_levels};
use fulcrum_lab::{Topology, Zone};
use fulcrum_types::Level;
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

const CAVEAT: &str = "A pass is only as good as the tests. One client object always reads its own writes at `session`, \
                      and two web workers do not.";

/// The result of the search.
#[derive(Serialize)]
pub(super) struct Levels {
    keyspaces: Vec<Row>,
    /// Whether all lowered levels have passed together. `None` if that was not tested.
    pass_together: Option<bool>,
    /// The output of the run in which they have failed together.
    output: Option<Output>,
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
    /// The weakest level that has passed with stale reads.
    #[serde(serialize_with = "as_text")]
    passed: Level,
    /// The strongest level that has failed.
    failed: Option<String>,
    /// The last stale read at that level.
    why: Option<String>,
    /// The output of the run at that level.
    output: Option<Output>,
    /// What limits the result.
    note: Option<String>,
    saves: Option<Savings>,
    /// Only for a keyspace whose level allows any staleness.
    mirror_saves: Option<MirrorSavings>,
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
        let mut row = Row::new(selection, present);
        row.lower(runner).await?;
        if row.passed != present {
            row.saves = savings(&usage.keyspace, row.passed, round_trips);
        }
        if matches!(row.passed, Level::Session | Level::Eventual) {
            row.mirror_saves = mirror_savings(&usage.keyspace, round_trips);
        }
        rows.push(row);
    }

    let lowered = rows.iter().filter(|row| row.passed != row.present);
    let lowered = Vec::from_iter(lowered.map(|row| (row.selection.clone(), row.passed)));
    let mut pass_together = Some(true);
    let mut output = None;
    if lowered.len() > 1 {
        let run = runner.again("with all lowered levels", |options| options.default_levels = lowered.clone()).await?;
        match run {
            Some(run) if !run.has_passed() => {
                pass_together = Some(false);
                output = Some(run.keep_output()?);
            }
            Some(run) if lowered.iter().all(|(keyspaces, _)| stale_read(&run, keyspaces).is_some()) => {}
            _ => pass_together = None,
        }
    }
    let command = |(keyspaces, level): &(Keyspaces, Level)| {
        let name = if let Keyspaces::Named(name) = keyspaces { name } else { "NAME" };
        format!("fulcrum keyspace alter {name} --default-level {level}")
    };
    Ok(Levels { keyspaces: rows, pass_together, output, commands: lowered.iter().map(command).collect(), round_trips })
}

fn usages<'a>(run: &'a Run, keyspaces: &Keyspaces) -> Vec<&'a Usage> {
    run.report.keyspaces.values().filter(|usage| keyspaces.contains(&usage.keyspace.name)).collect()
}

/// A read that the default level of these keyspaces has made stale.
fn stale_read(run: &Run, keyspaces: &Keyspaces) -> Option<String> {
    usages(run, keyspaces).into_iter().find_map(|usage| usage.stale_default_read.clone())
}

impl Row {
    fn new(selection: Keyspaces, present: Level) -> Self {
        Self {
            keyspace: label(&selection).to_owned(),
            selection,
            present,
            passed: present,
            failed: None,
            why: None,
            output: None,
            note: None,
            saves: None,
            mirror_saves: None,
        }
    }

    /// Tries the weaker levels, weakest first, until one passes with stale reads.
    async fn lower(&mut self, runner: &mut Runner<'_>) -> Result<(), CliError> {
        let mut last_failed = None;
        for &level in weaker_levels(self.present) {
            let how = format!("with {} at {level}", self.keyspace);
            let run = runner.again(&how, |options| options.default_levels = vec![(self.selection.clone(), level)]);
            let Some(run) = run.await? else {
                self.add_note(&format!("no run was left for `{level}`; raise --runs"));
                break;
            };
            if !run.has_passed() {
                let flaky = || "no read was stale, so the command may be flaky".to_owned();
                self.failed = Some(level.to_string());
                self.why = Some(stale_read(&run, &self.selection).unwrap_or_else(flaky));
                last_failed = Some(run);
            } else if self.judge_pass(&run, level).is_break() {
                break;
            }
        }
        self.output = last_failed.map(Run::keep_output).transpose()?;
        Ok(())
    }

    /// Accepts a level if its run has tested it. Continues if only the run of a stronger level can tell more.
    fn judge_pass(&mut self, run: &Run, level: Level) -> ControlFlow<()> {
        let usages = usages(run, &self.selection);
        let mut gaps = usages.iter().flat_map(|usage| &usage.gaps);
        if let Some(gap) = gaps.find(|gap| gap.kind == EventKind::StaleReads) {
            self.add_note(&format!("`{level}` was not tested for {}", gap.calls));
            return ControlFlow::Break(());
        }

        let tested = Vec::from_iter(usages.iter().filter(|usage| usage.stale_default_read.is_some()));
        let Some(example) = tested.first() else {
            if level == Level::Eventual {
                self.add_note("it had no reads at its default level that could be stale, so nothing was tested");
                return ControlFlow::Break(());
            }
            let test = if level == Level::Session { "with two clients" } else { "that reads just after a write" };
            self.add_note(&format!("`{level}` was not tested, because no read could be stale; add a test {test}"));
            return ControlFlow::Continue(());
        };
        if tested.len() < usages.len() {
            let share = format!("{} of these {} keyspaces", tested.len(), usages.len());
            self.add_note(&format!("`{level}` was tested in only {share}, such as `{}`", example.keyspace.name));
        }
        self.passed = level;
        ControlFlow::Break(())
    }

    fn add_note(&mut self, text: &str) {
        self.note = Some(self.note.take().map_or_else(|| text.to_owned(), |earlier| format!("{earlier}. {text}")));
    }
}

impl Levels {
    pub(super) fn render(&self, paint: Paint) -> String {
        let mut table = Table::new(&[]).whole("keyspace").left(&["now", "weakest passed", "failed"]);
        table = table.right(&["get saves, ms", "scan saves, ms"]);
        let mut details = String::new();
        for Row { keyspace, present, passed, failed, why, output, note, saves, .. } in &self.keyspaces {
            let by_zone = |[a, b, c]: [u64; 3]| format!("{a} / {b} / {c}");
            let saved = [saves.map(|saves| by_zone(saves.get_ms)), saves.map(|saves| by_zone(saves.scan_ms))];
            let cells = [Some(keyspace.clone()), Some(present.to_string()), Some(passed.to_string()), failed.clone()];
            table.row(cells.into_iter().chain(saved).map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
            details.extend(why.iter().chain(note).map(|text| format!("{keyspace}: {text}\n")));
            if let (Some(level), Some(output)) = (failed, output) {
                details += &format!("{keyspace}: `{level}` failed; {output}");
            }
        }
        details.extend(self.output.iter().map(|output| format!("All lowered levels together failed; {output}")));

        let mut text = format!("\n{}\n{details}", table.render(paint));
        let mirrors = self.describe_mirrors();
        if !self.commands.is_empty() || !mirrors.is_empty() {
            let [a_b, a_c, b_c] = self.round_trips.map(span);
            text += &format!(
                "{mirrors}\nSavings are for clients in the zones a / b / c, with primaries in a (a-b {a_b}, a-c {a_c}, \
                 b-c {b_c}).\n"
            );
        }
        if self.commands.is_empty() {
            return text + "No default level can be lowered with these tests.\n";
        }
        text += "In `sync`, a near backup already serves a linearizable get, unless its key is being written.\n";
        text += &format!("{CAVEAT}\n\n");
        text += match self.pass_together {
            Some(true) => "To apply these levels:\n",
            Some(false) => "These levels failed together, so apply only one of them:\n",
            None => "These levels were not tested together, so apply only one of them:\n",
        };
        self.commands.iter().fold(text, |text, command| text + &format!("  {}\n", paint.cyan(command)))
    }

    /// Returns a paragraph on what mirrors would save, or an empty text.
    fn describe_mirrors(&self) -> String {
        let line = |row: &Row| {
            let MirrorSavings { get_ms, scan_ms } = row.mirror_saves?;
            let [get, scan] = [get_ms, scan_ms].map(|[a, b, c]| format!("{a} / {b} / {c}"));
            Some(format!("{}: a mirror would save {get} ms of a get, and {scan} ms of a scan\n", row.keyspace))
        };
        let lines: String = self.keyspaces.iter().filter_map(line).collect();
        if lines.is_empty() {
            return lines;
        }
        format!("\n{lines}A mirror serves reads from the memory of the program. {MIRROR_SUITS}\n")
    }
}
