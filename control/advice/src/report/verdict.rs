//! The answer of an advice: which choice to make, what it gives up, and where to send commits.

use super::{Statement, list, name};
use crate::choices::{Advice, Choice};
use crate::faults::Writes;
use crate::near_zones::Move;
use crate::observations::Request;
use crate::table::time;

const UNRELIABLE: &str = "No recommendation: the model misses a measured time by over 30 %.";
const OLD_DISK: &str = " A restart on an old disk can then lose acknowledged writes. --wait-after-restart prevents \
                        that, but can stop a group while a node is down.";

impl Advice {
    pub(super) fn verdict(&self, present: &Choice) -> Vec<Statement> {
        if !self.is_reliable {
            return vec![UNRELIABLE.to_owned().into()];
        }
        let mut verdict = Vec::from_iter(self.within_ms.map(|target| self.for_target(present, target)));
        verdict.extend(self.for_average(present));
        verdict.extend(self.for_move(present));
        verdict.extend(self.for_commits(present));
        verdict
    }

    fn for_target(&self, present: &Choice, target: f64) -> Statement {
        let Some(best) = self.listed(&self.within).next() else {
            let closest = time(self.choices.iter().map(|choice| choice.slowest_ms).fold(f64::INFINITY, f64::min));
            return format!("No choice keeps every median within {target} ms. The closest needs {closest} ms.").into();
        };
        let slowest = time(best.slowest_ms);
        offer(format!("The strongest choice within {target} ms is {}: up to {slowest} ms.", name(best)), best, present)
    }

    /// Names the fastest choice. If that gives up a guarantee, the fastest one without such a cost follows.
    fn for_average(&self, present: &Choice) -> Vec<Statement> {
        let now = time(present.mean_ms);
        let Some(best) = self.listed(&self.faster).next() else {
            let lead = if self.within_ms.is_some() { "For the average request, keep" } else { "Keep" };
            let reason = format!("No alter is clearly faster than its average of {now} ms with the same guarantees.");
            return vec![format!("{lead} {}. {reason}", name(present)).into()];
        };

        let text = format!("Fastest: {}, {} ms per request instead of {now}.", name(best), time(best.mean_ms));
        let mut statements = vec![self.offer_once(text, best, present)];
        if best.survives_less_than(present)
            && let Some(safe) = self.listed(&self.faster).find(|choice| !choice.survives_less_than(present))
        {
            let text = format!("With the same guarantees: {}, {} ms.", name(safe), time(safe.mean_ms));
            statements.push(self.offer_once(text, safe, present));
        }
        statements
    }

    fn for_move(&self, present: &Choice) -> Option<Statement> {
        let near = self.choices.get(self.nearer?)?;
        let text = format!("Near the clients: {}, {} ms per request.", name(near), time(near.mean_ms));
        Some(self.offer_once(text, near, present))
    }

    /// Omits the command and the remarks of a choice that the statement for the target has offered.
    fn offer_once(&self, text: String, choice: &Choice, present: &Choice) -> Statement {
        let is_offered = self.listed(&self.within).next().is_some_and(|named| named.command == choice.command);
        if is_offered { text.into() } else { offer(text, choice, present) }
    }

    /// Names the routers that shorten the commits across groups under the present choice.
    fn for_commits(&self, present: &Choice) -> Option<Statement> {
        let mut routes = Vec::new();
        for (zone, router) in &present.commit_routers {
            let now = time(*present.latency_ms.get(zone)?.get(&Request::CrossGroupCommit)?);
            routes.push(format!(
                "from {zone} to a router in {} ({} ms instead of {now})",
                router.zone,
                time(router.ms)
            ));
        }
        let lead = if self.faster.is_empty() { "Send" } else { "Without an alter, send" };
        (!routes.is_empty()).then(|| format!("{lead} commits across groups {}.", list(routes.iter())).into())
    }

    fn listed(&self, indices: &[usize]) -> impl Iterator<Item = &Choice> {
        indices.iter().filter_map(|index| self.choices.get(*index))
    }
}

/// Adds the command of a choice to `text`, and what an operator must know before running it.
fn offer(mut text: String, choice: &Choice, present: &Choice) -> Statement {
    if !choice.lacks.is_empty() {
        text += &format!(" It lacks {}, which clients use.", list(choice.lacks.iter()));
    }
    if let Some(move_to) = &choice.move_to {
        text += &outage_given_up(move_to, choice, present);
    }
    if choice.loses_writes_with_zone {
        text += " It can lose acknowledged writes.";
    }
    if choice.loses_writes_with_old_disk && !present.loses_writes_with_old_disk && choice.disks_min > 1 {
        text += OLD_DISK;
    }
    if choice.without_etcd == Writes::Stop && present.without_etcd != Writes::Stop {
        text += " Writes then stop if a node fails while etcd is down.";
    }
    if choice.is_present {
        text += " This is the present choice.";
    } else if choice.command.is_none() {
        text += " It needs a new keyspace.";
    }
    Statement { text, command: choice.command.clone() }
}

/// Names the outages that stop the writes after a move.
fn outage_given_up(move_to: &Move, choice: &Choice, present: &Choice) -> String {
    let zones = move_to.zones.to_string();
    let is_one_zone = !zones.contains(',');
    let outage = if is_one_zone { format!("zone {zones}") } else { format!("{zones} together, such as their region") };
    let mut text = if move_to.is_outage_survived_now {
        format!(" It gives up surviving the loss of {outage}.")
    } else {
        format!(" All writes then stop with the loss of {outage}, which already stops some.")
    };
    if !is_one_zone && choice.fatal_zones() > 0 && present.fatal_zones() == 0 {
        text += " The loss of one of these zones can then stop writes too.";
    }
    text
}
