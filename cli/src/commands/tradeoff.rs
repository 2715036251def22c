//! `fulcrum tradeoff`: measures every mode under the same faults, and prints one matrix.

use crate::args::TradeoffArgs;
use crate::commands::lab::cannot_start;
use crate::context::{CommandResult, Context};
use crate::exit::{CliError, Exit};
use crate::render::{Paint, ProgressDisplay, Table};
use crate::stop_signals::StopSignals;
use fulcrum_lab::tradeoff::{self, Condition, Matrix, ModeFigures};

/// Measures and prints the matrix. Exits with [`Exit::Violation`] if a mode other than `async` lost a write.
pub async fn run(context: &Context, args: &TradeoffArgs) -> CommandResult {
    let mut stopping = StopSignals::listen()?;
    let lab = tradeoff::start_lab().await.map_err(cannot_start)?;
    let progress = ProgressDisplay::of_parts("measuring", Condition::ALL.len() as u64);
    let observer = |matrix: &Matrix| progress.read_so_far(matrix.conditions.len() as u64);
    let what = "the measurement did not finish";
    let measured = tokio::select! {
        measured = tradeoff::measure(&lab, &Condition::ALL, args.duration, observer) => {
            measured.map_err(|error| CliError::new(Exit::Failed, "LAB_FAILED", what, error))
        }
        () = stopping.asked() => Err(CliError::interrupted(what, "its cluster was deleted")),
    };
    progress.finish();
    lab.stop().await;
    let matrix = measured?;
    context.show(&matrix, render(&matrix, context.paint))?;
    if matrix.breaks_a_guarantee() {
        let why = "a mode other than async lost an acknowledged write";
        let broken = CliError::new(Exit::Violation, "VIOLATION", "a guarantee is broken", why);
        return Err(broken.remedy("report this output as a bug"));
    }
    Ok(Exit::Ok)
}

fn render(matrix: &Matrix, paint: Paint) -> String {
    let mut table = Table::new(&["", "mode"]).right(&["p50", "p99", "writes", "reads", "pause", "stale", "lost"]);
    for condition in &matrix.conditions {
        if !table.is_empty() {
            table.rule();
        }
        for (place, figures) in condition.modes.iter().enumerate() {
            let title = if place == 0 { condition.title } else { "" };
            table.row([title.to_owned()].into_iter().chain(cells(figures)));
        }
    }
    let faults = matrix.conditions.iter().filter(|one| one.id != Condition::NoFault);
    let faults: String = faults.map(|one| format!("{:<15}{}\n", one.title, one.text)).collect();
    let modes = matrix.conditions.iter().take(1).flat_map(|one| &one.modes);
    let modes = modes.map(|one| format!("{:<15}waits for {}\n", one.mode.name(), one.waits_for));
    let modes: String = modes.collect();
    let legend = format!(
        "p50, p99       latency of acknowledged writes\n\
         writes, reads  share answered within {} ms; reads are eventual\n\
         pause          longest time without an acknowledged write\n\
         stale          age of the oldest acknowledged write that a read missed\n\
         lost           acknowledged writes that were missing when read back\n\n{modes}\n{faults}\
         {:<15}in leaderless, these two hit the replica that the router prefers",
        matrix.available_within_ms, ""
    );
    format!(
        "3 replicas, up to {} requests/s per mode, {} s per condition. Times in ms.\n\n{}\n{}\n",
        matrix.requests_per_second,
        matrix.seconds,
        table.render(paint),
        paint.dim(legend.trim_end())
    )
}

fn cells(figures: &ModeFigures) -> [String; 8] {
    let latency = |ms: Option<f64>| ms.map_or("-".to_owned(), |ms| format!("{ms:.1}"));
    // Round down, so that only a share of 1 shows as 100 %.
    let percent = |share: f64| format!("{} %", (share * 100.0).floor());
    [
        figures.mode.to_string(),
        latency(figures.write_p50_ms),
        latency(figures.write_p99_ms),
        percent(figures.writes_available),
        percent(figures.reads_available),
        format!("{:.0}", figures.pause_ms),
        format!("{:.0}", figures.staleness_ms),
        figures.lost.to_string(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_lab::tradeoff::ConditionFigures;
    use fulcrum_types::Mode;

    #[test]
    fn the_largest_figures_fit_in_80_columns() {
        let figures = ModeFigures {
            mode: Mode::Leaderless,
            waits_for: "any one replica (W = R = 1)",
            write_p50_ms: Some(1000.0),
            write_p99_ms: Some(1000.0),
            writes_available: 0.999,
            reads_available: 1.0,
            pause_ms: 60_000.0,
            staleness_ms: 60_000.0,
            acknowledged: 6100,
            lost: 6100,
        };
        let matrix = Matrix {
            seconds: 60.0,
            requests_per_second: 200,
            available_within_ms: 250,
            conditions: vec![ConditionFigures {
                id: Condition::SlowReplica,
                title: "slow replica",
                text: "",
                modes: vec![figures],
            }],
        };
        let text = render(&matrix, Paint::plain());
        let row = "slow replica  leaderless  1000.0  1000.0    99 %  100 %  60000  60000  6100";
        assert!(text.contains(row), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }
}
