//! Commands of scripts that cause faults and print the groups' records.

use super::{CommandOutput, GROUPS, Story, number};
use fulcrum_sim::sim::time::{MS, SEC};
use fulcrum_sim::sim::transactions::group_calls::Owner;
use fulcrum_sim::sim::transactions::judge::{is_finished, unfinished_work};
use fulcrum_sim::sim::transactions::moments::{CrashStep, ObservedResponse, PlannedFault, RequestFault};
use fulcrum_sim::sim::world::World;
use fulcrum_types::{Decision, GroupId, NodeId, Resolved, TransactionAnswer, Verdict, Vote};

/// Names of the operations that coordinators send, as scripts use them.
const NAMES: [&str; 6] = ["prepare", "decide commit", "decide abort", "resolve", "forget", "heartbeat"];

fn known(words: &[&str]) -> Result<&'static str, String> {
    let name = words.join(" ");
    let known = NAMES.into_iter().chain(["answer"]).find(|known| *known == name);
    known.ok_or_else(|| format!("unknown operation '{name}'"))
}

impl Story {
    /// Schedules a fault for the next commit. `mishap` is the script's description of the fault.
    pub(super) fn have_in_store(&mut self, mishap: &str) -> Result<(), String> {
        let words: Vec<&str> = mishap.split(' ').collect();
        let (group, operation, mishap) = match words.as_slice() {
            ["its", "coordinator", "dies", "before", effect @ ..] => {
                let (nth, effect) = match effect {
                    ["the", "second", effect @ ..] => (1, effect),
                    ["the", "third", effect @ ..] => (2, effect),
                    effect => (0, effect),
                };
                let doom = (known(effect)?, nth);
                self.world.transactions.coordinators[self.coordinator].dies_before = Some(doom);
                return Ok(());
            }
            ["the", "primary", "of", group, "dies", "before", operation @ .., "is", moment] => {
                let before = match *moment {
                    "ordered" => CrashStep::Ordered,
                    "sent" => CrashStep::Sent,
                    "committed" => CrashStep::Committed,
                    "answered" => CrashStep::Answered,
                    other => return Err(format!("unknown moment '{other}'")),
                };
                (group, operation, RequestFault::Dies(before))
            }
            [operation @ .., "to", group, "is", ms, "ms", "late"] => {
                (group, operation, RequestFault::Late(number(ms)? * MS))
            }
            _ => return Err(format!("unknown fault '{mishap}'")),
        };
        let (group, operation) = (self.group(group)?, known(operation)?);
        let one = PlannedFault { group, operation, mishap };
        self.world.transactions.moments.in_store.push(one);
        Ok(())
    }

    /// Crashes the primary of a group, which loses all unsynced data.
    pub(super) fn kill(&mut self, group: &str) -> CommandOutput {
        let group = self.group(group)?;
        let primary = self.primary(group).ok_or("the group has no primary")?;
        self.world.die(primary);
        Ok(Vec::new())
    }

    /// Crashes the coordinator of the last call. Later commands use the other coordinator.
    pub(super) fn kill_coordinator(&mut self) -> CommandOutput {
        self.world.kill_coordinator(self.coordinator, "by a command of the script");
        self.coordinator = 1 - self.coordinator;
        Ok(Vec::new())
    }

    /// Prints the groups' responses since this command last ran. Omits responses to reads, lookups and heartbeats.
    pub(super) fn answers(&mut self) -> CommandOutput {
        let reported = self.world.transactions.moments.reported.replace(Vec::new());
        let counts = |one: &ObservedResponse| NAMES[..5].contains(&one.operation);
        let reported: Vec<_> =
            (reported.unwrap_or_default().iter().filter(|one| counts(one))).map(|one| self.in_words(one)).collect();
        if reported.is_empty() {
            return Ok(vec!["no responses".into()]);
        }
        Ok(reported)
    }

    fn in_words(&self, one: &ObservedResponse) -> String {
        let caller = match one.owner {
            Owner::Node(..) => "a group",
            Owner::Coordinator(..) => "the coordinator",
            Owner::Client(..) | Owner::Batch(..) => "a client",
            Owner::Driver(..) => "a slot move",
            Owner::Backup(_) => "a backup",
        };
        let names = GROUPS.into_iter().zip(&self.world.plan.groups);
        let of = names.into_iter().find(|(_, plan)| plan.group == one.group);
        let group = of.map_or("?", |(name, _)| name);
        format!("{group} answers {} from {caller}: {}", one.operation, answer_in_words(&one.answer))
    }

    /// Prints the transaction records on the primary of each group.
    pub(super) fn records(&self) -> CommandOutput {
        let mut reported = Vec::new();
        for name in GROUPS {
            let group = self.group(name)?;
            match self.primary(group) {
                Some(primary) => reported.extend(self.records_at(name, group, primary)?),
                None => reported.push(format!("{name} has no primary")),
            }
        }
        if reported.is_empty() {
            reported.push("no records".into());
        }
        Ok(reported)
    }

    fn records_at(&self, name: &str, group: GroupId, primary: NodeId) -> CommandOutput {
        let running = self.world.hosts[&primary].node.as_ref().ok_or("the node is off")?;
        let left = running.unfinished(group).map_err(|error| error.to_string())?;
        let left = left.ok_or("the node has no replica of the group")?;
        let mut reported = Vec::new();
        for (of, transaction) in &self.transactions {
            let id = transaction.id;
            let verdict = running.verdict_on(group, id).map_err(|error| error.to_string())?;
            let what = match verdict {
                Some(Verdict::Commit(_)) if left.unresolved.contains(&id) => "committed, unresolved".into(),
                Some(Verdict::Commit(_)) => "committed".into(),
                Some(Verdict::Abort { cause, .. }) => format!("aborted ({})", cause.name()),
                None if left.prepared.iter().any(|(one, _)| *one == id) => "prepared".into(),
                None => continue,
            };
            reported.push(format!("{name} has {of} {what}"));
        }
        if left.locked_keys > 0 || left.intents {
            let intents = if left.intents { "intents" } else { "no intents" };
            let keys = if left.locked_keys == 1 { "key" } else { "keys" };
            reported.push(format!("{name} has {} locked {keys} and {intents}", left.locked_keys));
        }
        Ok(reported)
    }

    /// Starts all machines and waits until no replica has unfinished transactions.
    pub(super) fn heal(&mut self) -> CommandOutput {
        let transactions = &self.world.transactions;
        let waits = transactions.coordinators.iter().any(|one| one.dies_before.is_some());
        if waits || !transactions.moments.in_store.is_empty() {
            return Err("a scheduled fault did not occur".into());
        }
        self.world.heal();
        let due = self.world.now + 20 * SEC;
        let done = |world: &World| world.is_settled() && world.is_quiet() && is_finished(world);
        while !done(&self.world) {
            if self.world.now >= due || self.world.failure.is_some() {
                return Err(unfinished_work(&self.world));
            }
            self.world.run_until(self.world.now + MS);
        }
        Ok(vec!["all transactions are finished".into()])
    }

    pub(super) fn primary(&self, group: GroupId) -> Option<NodeId> {
        let primary = self.world.newest_configuration(group).primary?;
        let status = self.world.status(group, primary)?;
        status.ready.then_some(primary)
    }
}

fn answer_in_words(answer: &TransactionAnswer) -> String {
    match answer {
        TransactionAnswer::Vote(Vote::Prepared { version }) => format!("prepared, version {}", version.0),
        TransactionAnswer::Vote(Vote::Resolved { version }) => format!("resolved, version {}", version.0),
        TransactionAnswer::Vote(Vote::Refused(cause)) => format!("refused ({})", cause.name()),
        TransactionAnswer::Vote(Vote::Decided(decision)) | TransactionAnswer::Decision(decision) => match decision {
            Decision::Committed { .. } => "committed".into(),
            Decision::Aborted(cause) => format!("aborted ({})", cause.name()),
        },
        TransactionAnswer::Resolved(all) => all.iter().map(resolved_in_words).collect::<Vec<_>>().join(", "),
        TransactionAnswer::Done => "done".into(),
        other => format!("{other:?}"),
    }
}

fn resolved_in_words(resolved: &Resolved) -> &'static str {
    match resolved {
        Resolved::Now => "resolved now",
        Resolved::Before => "resolved before",
        Resolved::Nothing => "nothing to resolve",
    }
}
