//! Counts instructions, allocations, messages and fsyncs per operation. The counts do not depend on the machine's load.
//!
//! [`workload`] sends fixed requests through the three nodes of a [`world`]. This program runs itself under callgrind
//! for each kind of operation, and reads the [`profile`].

mod profile;
mod workload;
mod world;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use fulcrum_terminal::{Paint, Table};
use profile::Profile;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use workload::{Kind, Workload};
use world::Counts;

/// The same allocator as in the servers.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const RISE_MAX_PERCENT: f64 = 2.0;
/// A larger gain fails until it is recorded. The old record would hide a later rise of the same size.
const GAIN_MAX_PERCENT: f64 = 5.0;
/// Makes callgrind end a dump at each call of [`profile_boundary`], however the compiler decorates that name.
const DUMP_AT_BOUNDARY: &str = "--dump-before=*profile_boundary*";

/// The figures per operation, by names such as `put: fsyncs`.
type Costs = BTreeMap<String, f64>;

/// Counts the work per operation, and compares it with the recorded costs. Needs valgrind.
#[derive(Parser)]
#[command(name = "cargo xtask cost", bin_name = "cargo xtask cost")]
struct Options {
    /// File with the recorded costs.
    #[arg(long, value_name = "FILE", default_value = "tests/bench/cost.json")]
    costs: PathBuf,
    /// Record the measured costs in that file.
    #[arg(long)]
    update: bool,
    /// Directory for the profiles, which callgrind_annotate reads.
    #[arg(long, value_name = "DIR", default_value = "target/cost")]
    profiles: PathBuf,
    /// Run only the requests of this operation. The process under callgrind has this flag.
    #[arg(long, value_enum, hide = true)]
    operation: Option<Kind>,
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    if let Some(kind) = options.operation {
        let mut workload = Workload::prepare(kind)?;
        profile_boundary();
        let counts = workload.run()?;
        profile_boundary();
        println!("{}", serde_json::to_string(&counts)?);
        return Ok(ExitCode::SUCCESS);
    }

    let mut measured = Costs::new();
    for kind in Kind::value_variants() {
        measured.extend(measure(*kind, &options)?);
    }
    let file = options.costs.display();
    if options.update {
        let text = serde_json::to_string_pretty(&measured)? + "\n";
        fs::write(&options.costs, text).with_context(|| format!("cannot write {file}"))?;
    }
    let text = fs::read(&options.costs).with_context(|| format!("cannot read {file}; --update creates it"))?;
    let recorded = serde_json::from_slice(&text).with_context(|| format!("cannot decode {file}"))?;

    let comparisons = compare(&measured, &recorded)?;
    print!("{}", table(&comparisons).render(Paint::plain()));
    let passes = comparisons.iter().all(Comparison::passes);
    Ok(if passes { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The second of callgrind's dumps covers the work between two calls. The body keeps the compiler from removing them.
#[inline(never)]
fn profile_boundary() {
    std::hint::black_box(DUMP_AT_BOUNDARY);
}

fn measure(kind: Kind, options: &Options) -> Result<Costs> {
    let name = kind.name();
    eprintln!("{name} ...");
    fs::create_dir_all(&options.profiles).with_context(|| format!("cannot create {}", options.profiles.display()))?;
    let scratch = tempfile::tempdir_in(&options.profiles)?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--quiet", "--tool=callgrind", "--compress-strings=no", "--callgrind-out-file=dump"]);
    valgrind.arg(DUMP_AT_BOUNDARY).arg(std::env::current_exe()?).args(["--operation", &name]);
    // The allocator would return memory to the system at times that depend on the real clock.
    valgrind.env("MIMALLOC_PURGE_DELAY", "-1").current_dir(&scratch);
    let output = valgrind.output().context("cannot start valgrind; install it")?;
    ensure!(output.status.success(), "{name} failed: {}", String::from_utf8_lossy(&output.stderr));

    let path = options.profiles.join(format!("{name}.callgrind"));
    fs::rename(scratch.path().join("dump.2"), &path).context("callgrind wrote no profile; do not strip the program")?;
    let Profile { instructions, allocations } = Profile::parse(&fs::read_to_string(path)?)?;
    let Counts { messages, fsyncs } = serde_json::from_slice(&output.stdout)?;
    let totals =
        [("instructions", instructions), ("allocations", allocations), ("messages", messages), ("fsyncs", fsyncs)];
    let per_operation = |total: u64| (total as f64 / kind.operations() as f64 * 1e4).round() / 1e4;
    Ok(totals.map(|(figure, total)| (format!("{name}: {figure}"), per_operation(total))).into())
}

/// A measured figure beside its record.
struct Comparison {
    name: String,
    measured: f64,
    recorded: f64,
}

impl Comparison {
    fn rise_percent(&self) -> f64 {
        // Both figures can be 0.
        if self.measured == self.recorded {
            return 0.0;
        }
        100.0 * (self.measured - self.recorded) / self.recorded
    }

    fn passes(&self) -> bool {
        (-GAIN_MAX_PERCENT..=RISE_MAX_PERCENT).contains(&self.rise_percent())
    }

    fn verdict(&self) -> String {
        if self.passes() {
            "pass".to_owned()
        } else if self.measured < self.recorded {
            format!("MISS: a gain above {GAIN_MAX_PERCENT} %; record it with --update")
        } else {
            format!("MISS: a rise above {RISE_MAX_PERCENT} %")
        }
    }
}

fn compare(measured: &Costs, recorded: &Costs) -> Result<Vec<Comparison>> {
    let comparison = |(name, &measured): (&String, &f64)| {
        let recorded = *recorded.get(name).with_context(|| format!("'{name}' is not recorded; use --update"))?;
        Ok(Comparison { name: name.clone(), measured, recorded })
    };
    measured.iter().map(comparison).collect()
}

fn table(comparisons: &[Comparison]) -> Table {
    let mut table = Table::new(&["per operation"]).right(&["measured", "recorded", "rise"]).left(&["verdict"]);
    for row in comparisons {
        let rise = format!("{:.2} %", row.rise_percent());
        table.row([row.name.clone(), row.measured.to_string(), row.recorded.to_string(), rise, row.verdict()]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rise_above_two_percent_and_a_gain_above_five_percent_fail() {
        let costs = |figure| Costs::from([("get: fsyncs".to_owned(), figure)]);
        let passes = |now, before| compare(&costs(now), &costs(before)).unwrap()[0].passes();
        assert!(passes(101.9, 100.0) && passes(95.1, 100.0) && passes(0.0, 0.0));
        assert!(!passes(102.1, 100.0) && !passes(0.001, 0.0));
        assert!(!passes(94.9, 100.0) && !passes(0.0, 0.001));
        assert!(compare(&costs(1.0), &Costs::new()).is_err());
    }

    #[test]
    fn each_workload_succeeds_and_repeats_its_counts() {
        for &kind in Kind::value_variants() {
            let counts = || Workload::prepare(kind).unwrap().run().unwrap();
            assert_eq!(counts(), counts(), "{}", kind.name());
        }
    }
}
