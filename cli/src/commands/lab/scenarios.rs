//! `fulcrum lab list` and `fulcrum lab run`: the scenarios of the lab, without the page.

use super::{CLIENTS, cannot_start};
use crate::args::{LabCommand, LabRunArgs};
use crate::context::{CommandResult, Context, print};
use crate::exit::{CliError, Exit};
use crate::render::{Paint, wrap};
use crate::stop_signals::StopSignals;
use fulcrum_lab::scenarios::{self, Chapter, Curve, Point, Report, Scenario, Verdict};
use fulcrum_lab::{Lab, LabOptions};
use serde_json::json;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Width of the output.
const COLUMNS: usize = 80;
/// Indentation of steps and notes. The time of a step stands in this margin.
const MARGIN: usize = 10;
/// Width of the ids in the list of scenarios, and the indentation of the text beside them.
const ID_WIDTH: usize = 21;
const LIST_MARGIN: usize = ID_WIDTH + 4;

/// Runs a subcommand of `fulcrum lab`.
///
/// # Errors
/// An id is unknown, the cluster cannot start, or a signal stops the command.
pub(crate) async fn run(context: &Context, command: &LabCommand, options: LabOptions) -> CommandResult {
    match command {
        LabCommand::List if context.json() => context.print_json(&json!({ "scenarios": scenarios::all() }))?,
        LabCommand::List => print(list(context.paint))?,
        LabCommand::Run(args) => return start_and_play(context, &select(args)?, options).await,
    }
    Ok(Exit::Ok)
}

/// Formats all scenarios, by chapter.
fn list(paint: Paint) -> String {
    let mut text = String::new();
    for &chapter in Chapter::ALL {
        text += &format!("{}\n", paint.bold(chapter.title()));
        for scenario in scenarios::all().iter().filter(|scenario| scenario.chapter == chapter) {
            let id = paint.cyan(&format!("{:<ID_WIDTH$}", scenario.id));
            let expected = wrap(&format!("{:LIST_MARGIN$}{}", "", scenario.expected), COLUMNS, LIST_MARGIN);
            text += &format!("  {id}  {} ({})\n{expected}\n", scenario.title, scenario.concept);
        }
        text.push('\n');
    }

    text + "The topics follow \"Distributed systems for fun and profit\" by Mikito Takada.\n\
            Play a scenario with `fulcrum lab run ID`, or on the page of `fulcrum lab`.\n"
}

/// Returns the scenarios that the arguments name.
fn select(args: &LabRunArgs) -> Result<Vec<&'static Scenario>, CliError> {
    if args.all {
        return Ok(scenarios::all().iter().collect());
    }

    let find = |id: &String| {
        scenarios::find(id).ok_or_else(|| {
            CliError::usage(format!("cannot play '{id}'"), "no scenario has this id")
                .remedy("run `fulcrum lab list` to see the ids")
        })
    };
    args.ids.iter().map(find).collect()
}

/// Starts a lab, plays the scenarios in it, and stops it, even after a signal.
async fn start_and_play(context: &Context, selected: &[&Scenario], options: LabOptions) -> CommandResult {
    let mut signals = StopSignals::listen()?;
    let lab = Lab::start(options).await.map_err(cannot_start)?;
    lab.set_load(CLIENTS);
    let played = tokio::select! {
        reports = play(context, &lab, selected) => reports,
        () = signals.received() => Err(CliError::interrupted("the scenario was stopped", "its cluster was deleted")),
    };
    lab.stop().await;

    let reports = played?;
    if context.json() {
        context.print_json(&json!({ "runs": reports }))?;
    } else if reports.len() > 1 {
        print(summary(context.paint, &reports))?;
    }
    Ok(exit_code(&reports))
}

/// Plays the scenarios one after the other, and prints each step as it happens.
async fn play(context: &Context, lab: &Lab, selected: &[&Scenario]) -> Result<Vec<Report>, CliError> {
    let mut reports = Vec::new();
    for scenario in selected {
        if context.json() {
            reports.push(scenario.play(lab, |_: &Report| {}).await);
            continue;
        }

        let separator = if reports.is_empty() { "" } else { "\n" };
        print(format!("{separator}{}", heading(context.paint, scenario)))?;

        // Each report extends the text of the previous one, so print only the new end.
        let printed_bytes = AtomicUsize::new(0);
        let print_new = |report: &Report| {
            let text = progress(context.paint, report);
            let start = printed_bytes.swap(text.len(), Ordering::Relaxed);
            // The scenario must reach its end even if standard output is closed.
            let _ = print(&text[start..]);
        };
        reports.push(scenario.play(lab, print_new).await);
    }
    Ok(reports)
}

fn heading(paint: Paint, scenario: &Scenario) -> String {
    let title = paint.bold(scenario.title);
    let text = wrap(scenario.text, COLUMNS, 0);
    let expected = labelled_line(&paint.dim("expected"), scenario.expected);
    format!("{title} ({})\n{text}\n\n{expected}\n", scenario.id)
}

/// Formats a report. The text of an earlier report of the same run is a prefix of this text.
fn progress(paint: Paint, report: &Report) -> String {
    let mut text = String::new();
    for step in &report.steps {
        let time = paint.dim(&format!("{:.1} s", step.at_ms as f64 / 1e3));
        text += &labelled_line(&time, &paint.bold(step.text));
        for note in &step.notes {
            text += &wrap(&format!("{:MARGIN$}- {note}", ""), COLUMNS, MARGIN + 2);
            text.push('\n');
        }
        text += &plot(paint, &step.curves);
    }

    if let Some(outcome) = &report.outcome {
        text += &format!("\n{}", labelled_line(&label(paint, outcome.verdict), &outcome.text));
    }
    text
}

/// Formats curves as a table, with one row per mode. A dash marks a time without reads.
fn plot(paint: Paint, curves: &[Curve]) -> String {
    let Some(first) = curves.first() else { return String::new() };
    let time = |point: &Point| format!("{:>4}", point.after_ms);
    let share = |point: &Point| match (100 * point.current).checked_div(point.reads) {
        Some(100) => paint.green(" 100"),
        Some(percent) => format!("{percent:>4}"),
        None => paint.dim("   -"),
    };
    let row = |label: &str, cells: Vec<String>| format!("{:MARGIN$}{label:<10}{}\n", "", cells.concat());

    let mut text = format!("\n{:MARGIN$}Current reads in %, by the time since the write was acknowledged\n", "");
    text += &row("ms", first.points.iter().map(time).collect());
    for curve in curves {
        text += &row(curve.mode, curve.points.iter().map(share).collect());
    }
    text + "\n"
}

/// Formats text with a label in the margin.
fn labelled_line(label: &str, text: &str) -> String {
    let padding = (MARGIN - 2).saturating_sub(crate::render::width(label));
    format!("{}\n", wrap(&format!("{:padding$}{label}  {text}", ""), COLUMNS, MARGIN))
}

fn label(paint: Paint, verdict: Verdict) -> String {
    match verdict {
        Verdict::Shown => paint.green("shown"),
        Verdict::NotShown => paint.red("FAILED"),
        Verdict::GuaranteeBroken => paint.red("BROKEN"),
    }
}

/// The verdict of a run. A run without an outcome has not shown its effect.
fn verdict(report: &Report) -> Verdict {
    report.outcome.as_ref().map_or(Verdict::NotShown, |outcome| outcome.verdict)
}

fn summary(paint: Paint, reports: &[Report]) -> String {
    let shown = reports.iter().filter(|report| verdict(report) == Verdict::Shown).count();
    let mut text = format!("\n{shown} of {} scenarios showed their effect.\n", reports.len());
    for report in reports.iter().filter(|report| verdict(report) != Verdict::Shown) {
        text += &labelled_line(&label(paint, verdict(report)), report.id);
    }
    text
}

/// The exit code for the worst verdict.
fn exit_code(reports: &[Report]) -> Exit {
    match reports.iter().map(verdict).max() {
        None | Some(Verdict::Shown) => Exit::Ok,
        Some(Verdict::NotShown) => Exit::Failed,
        Some(Verdict::GuaranteeBroken) => Exit::Violation,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::width;
    use fulcrum_lab::scenarios::{Outcome, StepReport};

    fn report(scenario: &Scenario, verdict: Verdict) -> Report {
        let step = |text: &&'static str| StepReport {
            text,
            at_ms: 123_456,
            notes: vec![scenario.text.to_owned()],
            curves: Vec::new(),
        };
        let text = scenario.expected.to_owned();
        Report {
            id: scenario.id,
            steps: scenario.steps.iter().map(step).collect(),
            outcome: Some(Outcome { verdict, text }),
            took_ms: 0,
        }
    }

    #[test]
    fn all_output_fits_in_80_columns() {
        let paint = Paint::colour();
        let mut text = list(paint);
        for scenario in scenarios::all() {
            assert!(text.contains(scenario.id));
            text += &heading(paint, scenario);
            text += &progress(paint, &report(scenario, Verdict::GuaranteeBroken));
        }
        assert_eq!(text.lines().find(|line| width(line) > 80), None);
    }

    #[test]
    fn a_plot_rounds_down_and_has_no_figure_for_a_time_without_reads() {
        let points = [(0, 3, 1), (5, 300, 299), (10, 0, 0)];
        let points = points.map(|(after_ms, reads, current)| Point { after_ms, reads, current }).to_vec();
        let text = plot(Paint::plain(), &[Curve { mode: "raft", points }]);
        let rows: Vec<_> = text.trim().lines().skip(1).map(str::trim).collect();
        assert_eq!(rows, ["ms           0   5  10", "raft        33  99   -"]);
    }

    #[test]
    fn the_worst_verdict_determines_the_exit_code() {
        use Verdict::{GuaranteeBroken, NotShown, Shown};
        let code = |verdicts: [Verdict; 2]| exit_code(&verdicts.map(|one| report(&scenarios::all()[0], one))).code();
        assert_eq!(code([Shown, Shown]), 0);
        assert_eq!(code([NotShown, Shown]), 1);
        assert_eq!(code([GuaranteeBroken, NotShown]), 8);
    }
}
