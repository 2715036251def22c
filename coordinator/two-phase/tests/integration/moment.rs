//! Replays the golden scripts of the search for a moment, in `testscripts/moment`. Each command prints the next effect.
//!
//! | command | meaning |
//! | --- | --- |
//! | `begin read\|snapshot replicated\|at-primaries MS` | begins a search with this time limit |
//! | `wait MS` | advances the time |
//! | `read\|part\|pinned whole\|raced\|busy\|lowered` | a round has read the result or its first part, or has pinned |
//! | `crowded`, `not-pinned`, `cut`, `no-cut`, `snapshot-read`, `snapshot-lost` | the other inputs |

use fulcrum_test_support::golden::{Script, Scripts};
use fulcrum_two_phase::moment::{MomentEffect, MomentGoal, MomentInput, MomentSearch, Pinning};
use fulcrum_types::{Mono, Wholeness};
use std::time::Duration;

#[derive(Default)]
struct Search {
    search: Option<MomentSearch>,
    now: Mono,
}

fn millis(text: &str) -> Result<Duration, String> {
    text.parse().map(Duration::from_millis).map_err(|error| format!("{error}"))
}

fn input(words: &[&str]) -> Option<MomentInput> {
    let wholeness = [Wholeness::Whole, Wholeness::Raced, Wholeness::Busy, Wholeness::Lowered];
    let wholeness = wholeness.into_iter().find(|one| words.last() == Some(&&*format!("{one:?}").to_lowercase()));
    Some(match *words.first()? {
        "read" => MomentInput::Read(wholeness?),
        "part" => MomentInput::ReadPart(wholeness?),
        "pinned" => MomentInput::Pinned(wholeness?),
        "crowded" => MomentInput::Crowded,
        "not-pinned" => MomentInput::NotPinned,
        "cut" => MomentInput::Cut,
        "no-cut" => MomentInput::NoCut,
        "snapshot-read" => MomentInput::SnapshotRead,
        "snapshot-lost" => MomentInput::SnapshotLost,
        _ => return None,
    })
}

impl Script for Search {
    fn run(&mut self, command: &str) -> Result<Vec<String>, String> {
        let words = Vec::from_iter(command.split_whitespace());
        let effect = match words[..] {
            ["wait", time] => {
                self.now = self.now + millis(time)?;
                return Ok(Vec::new());
            }
            ["begin", goal, pinning, time] => {
                let goal = if goal == "read" { MomentGoal::Read } else { MomentGoal::Snapshot };
                let pinning = if pinning == "replicated" { Pinning::Replicated } else { Pinning::AtPrimaries };
                self.now = Mono(0);
                let (search, effect) = MomentSearch::begin(self.now, goal, pinning, self.now + millis(time)?);
                self.search = Some(search);
                effect
            }
            _ => self.search.as_mut().ok_or("no search")?.step(self.now, input(&words).ok_or("unknown command")?),
        };
        Ok(vec![match effect {
            MomentEffect::Pin { until } => format!("Pin until {:?}", until.since(Mono(0))),
            MomentEffect::AwaitCut { until } => format!("AwaitCut until {:?}", until.since(Mono(0))),
            other => format!("{other:?}"),
        }])
    }
}

fn scripts() -> Scripts {
    Scripts::in_folder(concat!(env!("CARGO_MANIFEST_DIR"), "/testscripts/moment"))
}

#[test]
fn searches_take_the_cheapest_means_that_is_whole() {
    scripts().check(Search::default);
}

#[cfg(planted)]
#[test]
fn the_planted_bugs_of_the_search_are_found() {
    for bug in ["FirstPartNeedsNoSnapshot", "RacedPinsAreRead"] {
        let _active = fulcrum_types::planted::activate(bug);
        assert!(scripts().first_changed(Search::default).is_some(), "{bug}");
    }
}
