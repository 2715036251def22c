//! Commands of scripts that cause faults and print the groups' records.

use super::{CommandOutput, GROUPS, Story, number};
use fulcrum_sim::environment::time::{MS, SEC};
use fulcrum_sim::faults::scripted::{CrashStep, ObservedResponse, PlannedFault, RequestFault};
use fulcrum_sim::workloads::transactions::checks::{is_finished, unfinished_work};
use fulcrum_sim::world::World;
use fulcrum_sim::world::group_calls::Owner;
use fulcrum_types::{Decision, GroupId, NodeId, Resolved, TransactionAnswer, Verdict, Vote};

/// Names of the operations that coordinators send, as scripts use them.
const NAMES: [&str; 6] = ["prepare", "decide commit", "decide abort", "resolve", "forget", "heartbeat"];

fn operation_name(words: &[&str]) -> Result<&'static str, String> {
    let name = words.join(" ");
    let known = NAMES.into_iter().chain(["answer"]).find(|known| *known == name);
    known.ok_or_else(|| format!("unknown operation '{name}'"))
}

impl Story {
    /// Schedules a fault for the next commit. `fault` is the script's description of the fault.
    pub(super) fn schedule_fault(&mut self, fault: &str) -> Result<(), String> {
        let words: Vec<&str> = fault.split(' ').collect();
        let (group, operation, fault) = match words.as_slice() {
            ["its", "coordinator", "dies", "before", effect @ ..] => {
                let (nth, effect) = match effect {
                    ["the", "second", effect @ ..] => (1, effect),
                    ["the", "third", effect @ ..] => (2, effect),
                    effect => (0, effect),
                };

                self.world.transactions.coordinators[self.coordinator].crashes_before =
                    Some((operation_name(effect)?, nth));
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
                (group, operation, RequestFault::Crash(before))
            }
            [operation @ .., "to", group, "is", ms, "ms", "late"] => {
                (group, operation, RequestFault::Delay(number(ms)? * MS))
            }
            _ => return Err(format!("unknown fault '{fault}'")),
        };
        let group = self.group(group)?;
        let operation = operation_name(operation)?;
        self.world.scripted_faults.pending.push(PlannedFault { group, operation, fault });
        Ok(())
    }

    /// Crashes the primary of a group, which loses all unsynced data.
    pub(super) fn crash_primary(&mut self, group: &str) -> CommandOutput {
        let group = self.group(group)?;
        let primary = self.primary(group).ok_or("the group has no primary")?;
        self.world.crash_without_restart(primary);
        Ok(Vec::new())
    }

    /// Crashes the coordinator of the last call. Later commands use the other coordinator.
    pub(super) fn crash_coordinator(&mut self) -> CommandOutput {
        self.world.crash_coordinator(self.coordinator, "by a command of the script");
        self.coordinator = 1 - self.coordinator;
        Ok(Vec::new())
    }

    /// Prints the groups' responses since this command last ran. Omits responses to reads, lookups and heartbeats.
    pub(super) fn answers(&mut self) -> CommandOutput {
        let lines = self.world.scripted_faults.responses.replace(Vec::new());
        let counts = |response: &ObservedResponse| NAMES[..5].contains(&response.operation);
        let lines: Vec<_> = (lines.unwrap_or_default().iter().filter(|response| counts(response)))
            .map(|response| self.describe_response(response))
            .collect();
        if lines.is_empty() {
            return Ok(vec!["no responses".into()]);
        }
        Ok(lines)
    }

    fn describe_response(&self, response: &ObservedResponse) -> String {
        let caller = match response.owner {
            Owner::Node(..) => "a group",
            Owner::Coordinator(..) => "the coordinator",
            Owner::Client(..) | Owner::Script(_) | Owner::Detached | Owner::Batch(..) => "a client",
            Owner::Watch(_) => "a watch",
            Owner::Cut(..) => "a router",
        };
        let names = GROUPS.into_iter().zip(&self.world.plan.groups);
        let of = names.into_iter().find(|(_, plan)| plan.group == response.group);
        let group = of.map_or("?", |(name, _)| name);
        format!("{group} answers {} from {caller}: {}", response.operation, describe_answer(&response.answer))
    }

    /// Prints the transaction records on the primary of each group.
    pub(super) fn records(&self) -> CommandOutput {
        let mut lines = Vec::new();
        for name in GROUPS {
            let group = self.group(name)?;
            match self.primary(group) {
                Some(primary) => lines.extend(self.records_at(name, group, primary)?),
                None => lines.push(format!("{name} has no primary")),
            }
        }
        if lines.is_empty() {
            lines.push("no records".into());
        }
        Ok(lines)
    }

    fn records_at(&self, name: &str, group: GroupId, primary: NodeId) -> CommandOutput {
        let running = self.world.hosts[&primary].node.as_ref().ok_or("the node is off")?;
        let unfinished = running.unfinished(group).map_err(|error| error.to_string())?;
        let unfinished = unfinished.ok_or("the node has no replica of the group")?;
        let mut lines = Vec::new();
        for (of, transaction) in &self.transactions {
            let id = transaction.id;
            let verdict = running.verdict_on(group, id).map_err(|error| error.to_string())?;
            let what = match verdict {
                Some(Verdict::Commit(_)) if unfinished.unresolved.contains(&id) => "committed, unresolved".into(),
                Some(Verdict::Commit(_)) => "committed".into(),
                Some(Verdict::Abort { cause, .. }) => format!("aborted ({})", cause.name()),
                None if unfinished.prepared.iter().any(|(prepared, _)| *prepared == id) => "prepared".into(),
                None => continue,
            };
            lines.push(format!("{name} has {of} {what}"));
        }
        if unfinished.locked_keys > 0 || unfinished.intents {
            let intents = if unfinished.intents { "intents" } else { "no intents" };
            let keys = if unfinished.locked_keys == 1 { "key" } else { "keys" };
            lines.push(format!("{name} has {} locked {keys} and {intents}", unfinished.locked_keys));
        }
        Ok(lines)
    }

    /// Starts all machines and waits until no replica has unfinished transactions.
    pub(super) fn heal(&mut self) -> CommandOutput {
        let transactions = &self.world.transactions;
        let waits = transactions.coordinators.iter().any(|coordinator| coordinator.crashes_before.is_some());
        if waits || !self.world.scripted_faults.pending.is_empty() {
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

fn describe_answer(answer: &TransactionAnswer) -> String {
    match answer {
        TransactionAnswer::Vote(Vote::Prepared { version }) => format!("prepared, version {}", version.0),
        TransactionAnswer::Vote(Vote::Resolved { version }) => format!("resolved, version {}", version.0),
        TransactionAnswer::Vote(Vote::Refused(cause)) => format!("refused ({})", cause.name()),
        TransactionAnswer::Vote(Vote::Decided(decision)) | TransactionAnswer::Decision(decision) => match decision {
            Decision::Committed { .. } => "committed".into(),
            Decision::Aborted(cause) => format!("aborted ({})", cause.name()),
        },
        TransactionAnswer::Resolved(all) => all.iter().map(describe_resolved).collect::<Vec<_>>().join(", "),
        TransactionAnswer::Done => "done".into(),
        other => format!("{other:?}"),
    }
}

fn describe_resolved(resolved: &Resolved) -> &'static str {
    match resolved {
        Resolved::Now => "resolved now",
        Resolved::Before => "resolved before",
        Resolved::Nothing => "nothing to resolve",
    }
}
