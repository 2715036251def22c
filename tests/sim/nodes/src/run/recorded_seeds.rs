//! The seeds that have found bugs. `seeds.txt` lists each with its kind, its features and its bug.

use super::kinds::SeedRun;
use crate::plan::PlanOptions;

const LIST: &str = include_str!("../../seeds.txt");

/// Returns the recorded seeds.
///
/// # Panics
/// A line of `seeds.txt` is malformed.
#[must_use]
pub fn all() -> Vec<SeedRun> {
    let lines = LIST.lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| parse(line).unwrap_or_else(|| panic!("seeds.txt has a malformed line: {line}"))).collect()
}

fn parse(line: &str) -> Option<SeedRun> {
    let (run, _bug) = line.split_once(": ")?;
    let mut words = run.splitn(3, ' ');
    let kind = words.next()?.parse().ok()?;
    let seed = words.next()?.parse().ok()?;
    let features = words.next().unwrap_or_default().parse().ok()?;
    Some(SeedRun { kind, seed, options: PlanOptions::default().with_only(features) })
}
