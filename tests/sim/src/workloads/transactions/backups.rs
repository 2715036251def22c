//! Simulated backups that run concurrently with transactions and faults. The production core creates the cuts. Any
//! replica with a pinned snapshot serves the pages of a cut.
//!
//! `judge_cuts` checks each cut. A cut contains each transaction completely or not at all. It contains all transactions
//! that were acknowledged before the cut began, and none that began after the cut was complete. The bank balances in
//! the cut are consistent. If all writes belong to transactions, the cut also counts as a snapshot read of all lists.
//! That read must fit into the serial order of all transactions.
//!
//! Some runs also start a second, concurrent cut (a "rival"), which simulates a cut that another backup process
//! abandoned. The steps of both cuts reach the groups in any order.

use super::TransactionSimEvent;
use super::group_calls::{BACKUP_CLIENT, Owner};
use super::workload::{Item, Workload, balance, decode};
use crate::sim::distance::WARM_UP;
use crate::sim::network::Endpoint;
use crate::sim::plan::Plan;
use crate::sim::rng::Rng;
use crate::sim::time::{MS, SEC, Time};
use crate::sim::world::World;
use bytes::Bytes;
use fulcrum_checker::bank::BankLog;
use fulcrum_checker::{Element, Step as Did, Transaction, TransactionKey, TransactionLog, TransactionOutcome};
use fulcrum_cluster::ClusterMap;
use fulcrum_two_phase::cut::{CutAttempt, CutRequests, SettleError, Verdicts, is_partition};
use fulcrum_types::{
    Answer, Answered, ClientId, Cut, CutAnswer, CutId, CutOperation, CutPage, CutStep, GroupId, Observed, Operation,
    Participant, RequestError, SlotSet, VersionedValue,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a group to answer a [`CutOperation`], such as a pause or a read of the pinned snapshot.
const STEP_WITHIN: Time = 1_200 * MS;
/// Number of retries of a read before the cut is abandoned.
const TRIES: u32 = 5;
/// Maximum size of a page. It is small, because the simulation has few keys but needs several pages.
const PAGE_BYTES: u32 = 12;
/// Of the runs with backups, one in this many also starts rival cuts. A rival cut is a second consistent cut that
/// competes with the backup's own cut.
const RIVALS: u64 = 4;
/// One run in this many makes partial cuts. A partial cut omits some groups, as if those groups had no primary.
const PARTIAL: u64 = 5;
/// First id of rival cuts, which compete with the backup's own cut.
const RIVAL: u64 = 1_000_000;
/// Attempt number for steps whose response is ignored. Real attempts start at 1.
const UNAWAITED: u64 = 0;
/// The client id of backups in the checkers' logs.
const BACKUP: ClientId = ClientId(9_000);

/// The backups of a run.
pub struct Backups {
    rng: Rng,
    /// Number of the current call. Responses to earlier calls are ignored.
    attempt: u64,
    last_cut: u64,
    has_rivals: bool,
    is_partial: bool,
    /// The id of the last rival (competing) cut, if its `End` step has not been sent yet.
    rival: Option<CutId>,
    in_flight: Option<InProgressBackup>,
    /// The map from before the current cut.
    map: Arc<ClusterMap>,
    /// The cuts that were read completely.
    pub read: Vec<ReadCut>,
}

struct InProgressBackup {
    began: Time,
    phase: Phase,
}

enum Phase {
    Cutting(CutAttempt),
    Reading(Box<CutReadState>),
}

struct CutReadState {
    cut: Cut,
    made: Time,
    /// The groups that are not fully read yet, each with the next key to read.
    left: BTreeMap<Participant, Bytes>,
    asked: (Participant, CutOperation),
    tries: u32,
    /// The page just read and its group. The page is kept here while the decisions for its intents are looked up.
    page: Option<(Participant, CutPage)>,
    look_ups: CutRequests,
    verdicts: Verdicts,
    found: BTreeMap<TransactionKey, VersionedValue>,
    /// The slots that each group's snapshot holds.
    slots: BTreeMap<Participant, SlotSet>,
    /// Whether a group outside the cut may have adopted slots during the cut. The router discards such a cut.
    misses_an_owner: bool,
}

impl CutReadState {
    /// Returns whether exactly one snapshot holds each slot.
    fn holds_each_slot_once(&self, map: &ClusterMap) -> bool {
        map.keyspaces().keys().all(|keyspace| {
            let snapshots = self.slots.iter().filter(|(at, _)| at.keyspace == *keyspace);
            is_partition(snapshots.map(|(_, slots)| *slots))
        })
    }
}

/// A cut that was read completely.
pub struct ReadCut {
    /// When the first group received the request to pause.
    pub began: Time,
    /// When the cut was complete.
    pub made: Time,
    /// The groups in the cut. In runs with moves, a cut has all keys, and these are the groups at the start of the run.
    pub groups: BTreeSet<Participant>,
    /// All values in the cut.
    pub found: BTreeMap<TransactionKey, VersionedValue>,
}

impl Backups {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            rng: Rng::new(plan.seed ^ 0x00ba_c4b5),
            attempt: 0,
            last_cut: 0,
            has_rivals: plan.seed.is_multiple_of(RIVALS) && !plan.has_only_distance(),
            is_partial: plan.seed % PARTIAL == 2 && plan.moves.is_none(),
            map: plan.map.clone(),
            rival: None,
            in_flight: None,
            read: Vec::new(),
        }
    }

    /// Returns whether a backup is in progress.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }
}

impl World {
    /// Whether a group outside a cut owns slots, or has taken part in a move since the cut began. The simulation removes
    /// retired groups at once, so a group that was both created and removed since then counts too.
    fn misses_an_owner(&self, cut: &Cut) -> bool {
        let (before, after) = (&self.transactions.backups.map, &self.plan.map);
        let may_have_adopted = |at: Participant| {
            let (old, new) = (&before.keyspaces()[&at.keyspace], &after.keyspaces()[&at.keyspace]);
            let has_moved = old.scaling.last_move(at.group) != new.scaling.last_move(at.group);
            !cut.points.contains_key(&at) && (has_moved || !new.slots.set_of(at.group).is_empty())
        };
        let is_known = |map: &ClusterMap, group: &GroupId| map.groups().contains_key(group) || map.is_removed(*group);
        let mut groups = (1..).map(GroupId).take_while(|group| is_known(after, group));
        after.transactional_groups().any(may_have_adopted)
            || groups.any(|group| !is_known(before, &group) && after.is_removed(group))
    }

    pub(super) fn plan_backup(&mut self) {
        let pause = self.transactions.backups.rng.range(50 * MS, 500 * MS) + 4 * self.plan.travel();
        self.plan_step(self.now + pause, TransactionSimEvent::Backup);
    }

    pub(super) fn begin_backup(&mut self) {
        if !self.load || self.transactions.backups.is_busy() {
            return;
        }
        let map = self.map_at(Endpoint::Client(BACKUP_CLIENT));
        let mut groups: Vec<Participant> = map.transactional_groups().collect();
        let backups = &mut self.transactions.backups;
        backups.map = map;
        if backups.is_partial {
            let kept = backups.rng.below(groups.len() as u64);
            let mut at = 0..;
            groups.retain(|_| at.next() == Some(kept) || backups.rng.below(2) == 0);
        }
        backups.last_cut += 1;
        let drawn = backups.rng.one_of(&[30, 100, 400, 1_500]) * MS + self.plan.travel();
        // A router pauses the groups for at most 2 s.
        let pause = Duration::from_nanos(if self.plan.has_only_distance() { 2 * SEC } else { drawn });
        let id = CutId(backups.last_cut);
        self.rival_of(id, pause, &groups);
        let (cutting, requests) = CutAttempt::new(id, pause, groups);
        self.record.event(self.now, &[70, id.0], || format!("{id} starts with a pause of {pause:?}"));
        let (began, phase) = (self.now, Phase::Cutting(cutting));
        self.transactions.backups.in_flight = Some(InProgressBackup { began, phase });
        self.transactions.backups.attempt += 1;
        self.send_cut_requests(requests);
    }

    /// Ends the previous rival cut, and starts a new one in half of the cases. A rival cut is a second consistent cut
    /// that competes with the backup's own cut `id`. Network delays determine which of the two cuts reaches a group
    /// first.
    fn rival_of(&mut self, id: CutId, pause: Duration, groups: &[Participant]) {
        let backups = &mut self.transactions.backups;
        let mut steps: Vec<CutStep> = backups.rival.take().map(|id| CutStep::End { id }).into_iter().collect();
        if backups.has_rivals && backups.rng.below(2) == 0 {
            let id = CutId(RIVAL + id.0);
            steps.extend([CutStep::Pause { id, pause }, CutStep::Resume { id }]);
            backups.rival = Some(id);
            self.record.reached("cut with a concurrent cut");
        }
        for step in steps {
            let ask = |at: &Participant| (*at, CutOperation::Step(step));
            self.ask_as(UNAWAITED, groups.iter().map(ask).collect());
        }
    }

    fn send_cut_requests(&mut self, requests: CutRequests) {
        self.ask_as(self.transactions.backups.attempt, requests);
    }

    fn ask_as(&mut self, attempt: u64, requests: CutRequests) {
        for (at, cut) in requests {
            self.ask_group(Owner::Backup(attempt), at, Operation::Cut(cut), STEP_WITHIN);
        }
    }

    fn release_cut(&mut self, cut: Cut) {
        let end = CutOperation::Step(CutStep::End { id: cut.id });
        self.send_cut_requests(cut.points.into_keys().map(|at| (at, end.clone())).collect());
        self.end_backup();
    }

    pub(super) fn on_cut_response(&mut self, attempt: u64, at: Participant, result: Result<Answered, RequestError>) {
        let backups = &mut self.transactions.backups;
        if attempt != backups.attempt {
            return;
        }
        let Some(InProgressBackup { began, phase }) = backups.in_flight.take() else {
            return;
        };
        let answer = result.and_then(|answered| match answered.answer {
            Answer::Cut(answer) => Ok(answer),
            other => Err(RequestError::Invalid { reason: format!("unexpected response to a cut: {other:?}") }),
        });
        match phase {
            Phase::Cutting(cutting) => self.continue_cut(began, cutting, at, answer),
            Phase::Reading(reading) => self.continue_cut_read(began, reading, answer),
        }
    }

    fn continue_cut(
        &mut self,
        began: Time,
        mut cutting: CutAttempt,
        at: Participant,
        answer: Result<CutAnswer, RequestError>,
    ) {
        let progress = cutting.answered(at, answer);
        match progress.ended {
            None => {
                let phase = Phase::Cutting(cutting);
                self.transactions.backups.in_flight = Some(InProgressBackup { began, phase });
                self.send_cut_requests(progress.requests);
            }
            Some(Err(why)) => {
                self.record.event(self.now, &[71], || format!("the cut failed: {why}"));
                self.record.reached("cut failed");
                if self.plan.moves.is_none() && began > WARM_UP {
                    self.note_trouble(|| format!("the cut failed: {why}"));
                }
                self.send_cut_requests(progress.requests);
                self.end_backup();
            }
            Some(Ok(cut)) => {
                let id = cut.id;
                self.record.event(self.now, &[72, id.0], || format!("{id} is complete"));
                let left = cut.points.keys().map(|at| (*at, Bytes::new())).collect();
                let reading = Box::new(CutReadState {
                    made: self.now,
                    left,
                    asked: (at, CutOperation::Step(CutStep::Keep { id })),
                    tries: 0,
                    page: None,
                    look_ups: CutRequests::new(),
                    verdicts: Verdicts::default(),
                    found: BTreeMap::new(),
                    slots: BTreeMap::new(),
                    misses_an_owner: self.plan.moves.is_some() && self.misses_an_owner(&cut),
                    cut,
                });
                self.read_on(began, reading);
            }
        }
    }

    fn continue_cut_read(
        &mut self,
        began: Time,
        mut reading: Box<CutReadState>,
        answer: Result<CutAnswer, RequestError>,
    ) {
        let at = reading.asked.0;
        match (answer, &reading.asked.1) {
            (Ok(CutAnswer::Page(page)), _) => {
                let map = &self.transactions.backups.map;
                let of_map = || map.keyspaces()[&at.keyspace].slots.set_of(at.group);
                (reading.slots.entry(at)).or_insert_with(|| page.slots.as_deref().copied().unwrap_or_else(of_map));
                let is_outdated = map.version() < self.plan.map.version();
                match reading.verdicts.missing(&reading.cut, &page, 2) {
                    Ok(requests) => reading.look_ups = requests,
                    // The cut omits the transaction's home group, which had no primary, is new or was removed. No
                    // other group can tell whether the cut contains the transaction, so the backup fails.
                    Err(SettleError::Outside { home, .. })
                        if is_outdated
                            || map.is_removed(home.group)
                            || reading.cut.points.len() < self.plan.groups.len() =>
                    {
                        self.record.reached("cut without a home group that it needs");
                        return self.release_cut(reading.cut);
                    }
                    Err(why) => return self.fail("backup", why.to_string()),
                }
                reading.page = Some((at, page));
            }
            (Ok(CutAnswer::Verdicts(verdicts)), CutOperation::LookUp { transactions, .. }) => {
                reading.verdicts.learn(transactions, &verdicts);
                self.record.reached("cut with an intent");
            }
            (Ok(CutAnswer::Done), _) => {}
            (Ok(other), asked) => return self.fail("backup", format!("unexpected response to {asked:?}: {other:?}")),
            (Err(error), _) if reading.tries >= TRIES => {
                self.record.event(self.now, &[73], || format!("the cut is abandoned: {error}"));
                self.record.reached("cut abandoned");
                return self.release_cut(reading.cut);
            }
            (Err(_), _) => {
                reading.tries += 1;
                let again = reading.asked.clone();
                return self.ask_of_cut(began, reading, again);
            }
        }
        reading.tries = 0;
        self.read_on(began, reading);
    }

    /// Sends the next request needed to read a cut: a decision lookup for an intent on the current page, or a read of
    /// the next page or group.
    fn read_on(&mut self, began: Time, mut reading: Box<CutReadState>) {
        if let Some(look_up) = reading.look_ups.pop() {
            return self.ask_of_cut(began, reading, look_up);
        }
        if let Some((at, mut page)) = reading.page.take() {
            let next = page.next.take();
            let rows = match reading.verdicts.settle(page) {
                Ok(rows) => rows,
                Err(why) => {
                    self.record.event(self.now, &[74], || format!("the cut is unusable: {why}"));
                    self.record.reached("cut with an undetermined transaction");
                    return self.release_cut(reading.cut);
                }
            };
            let named = rows.into_iter().map(|(key, value)| {
                let keyspace = at.keyspace;
                (TransactionKey { keyspace, key }, value)
            });
            reading.found.extend(named);
            match next {
                Some(next) => reading.left.insert(at, next),
                None => reading.left.remove(&at),
            };
        }
        let left = reading.left.iter().next().map(|(at, start)| (*at, start.clone()));
        if let Some((at, start)) = left {
            let read = CutOperation::Read {
                id: reading.cut.id,
                at: reading.cut.points[&at].position,
                start,
                max_bytes: PAGE_BYTES,
            };
            return self.ask_of_cut(began, reading, (at, read));
        }
        let is_whole = || reading.holds_each_slot_once(&self.transactions.backups.map) && !reading.misses_an_owner;
        if self.plan.moves.is_some() && !is_whole() {
            self.record.reached("cut between two owners of a slot");
            return self.release_cut(reading.cut);
        }
        self.record.event(self.now, &[75, reading.found.len() as u64], || {
            format!("{} is read: {:?}", reading.cut.id, reading.found)
        });
        self.record.reached("cut read");
        let CutReadState { cut, made, found, .. } = *reading;
        let first = self.plan.first_groups().iter();
        let mut groups: BTreeSet<_> = first.map(|plan| Participant::new(plan.keyspace, plan.group)).collect();
        if self.plan.moves.is_none() && cut.points.len() < groups.len() {
            self.record.reached("cut of some groups read");
            groups.retain(|at| cut.points.contains_key(at));
        }
        self.transactions.backups.read.push(ReadCut { began, made, groups, found });
        self.release_cut(cut);
    }

    fn ask_of_cut(&mut self, began: Time, mut reading: Box<CutReadState>, ask: (Participant, CutOperation)) {
        reading.asked = ask.clone();
        let phase = Phase::Reading(reading);
        self.transactions.backups.in_flight = Some(InProgressBackup { began, phase });
        self.transactions.backups.attempt += 1;
        self.send_cut_requests(vec![ask]);
    }

    fn end_backup(&mut self) {
        self.transactions.backups.attempt += 1;
        self.transactions.backups.in_flight = None;
        self.plan_backup();
    }
}

impl ReadCut {
    fn observed(&self, item: &Item) -> Observed {
        let value = self.found.get(&item.key).cloned();
        let version = value.as_ref().map(|value| value.version).unwrap_or_default();
        Observed { version, value }
    }

    fn covers(&self, item: &Item) -> bool {
        self.groups.contains(&item.at)
    }

    /// Returns the lists in the groups of the cut.
    fn lists(&self, workload: &Workload) -> Result<BTreeMap<TransactionKey, Vec<Element>>, String> {
        let list = |item: &Item| Ok((item.key.clone(), decode(&self.observed(item))?));
        workload.lists.iter().filter(|item| self.covers(item)).map(list).collect()
    }
}

/// Converts the cuts to snapshot reads for the checkers. Each cut counts as a read of all accounts. If all writes
/// belong to transactions, it also counts as a read of all lists.
pub(super) fn as_reads(world: &World) -> Result<(TransactionLog, BankLog), String> {
    let workload = &world.transactions.workload;
    let plain = world.plan.transactions.as_ref().is_some_and(|plan| plan.plain > 0);
    let (mut log, mut bank) = (TransactionLog::new(BACKUP), BankLog::new(BACKUP));
    for cut in &world.transactions.backups.read {
        let balances: Vec<_> = workload.accounts.iter().map(|item| balance(&cut.observed(item))).collect();
        // Skip cuts that omit an account's group or have no balances yet. A transaction creates the accounts, so an
        // early cut may not contain them.
        let is_whole = workload.accounts.iter().all(|item| cut.covers(item));
        if is_whole && balances.iter().any(Option::is_some) {
            bank.statement(cut.began, cut.made, balances);
        }
        if plain {
            continue;
        }
        let ticket = log.begin(cut.began);
        for (key, seen) in cut.lists(workload)? {
            log.step(&ticket, Did::Read { key, seen });
        }
        log.end(ticket, cut.made, TransactionOutcome::Committed);
    }
    Ok((log, bank))
}

/// Checks each cut against each transaction.
pub(super) fn judge_cuts(world: &World, transactions: &[Transaction]) -> Result<(), String> {
    for cut in &world.transactions.backups.read {
        let lists = cut.lists(&world.transactions.workload)?;
        for one in transactions {
            judge_one(cut, &lists, one).map_err(|why| {
                let (began, made) = (cut.began, cut.made);
                format!("the cut [{began}..{made}] {why}: {one}")
            })?;
        }
    }
    Ok(())
}

fn judge_one(
    cut: &ReadCut,
    lists: &BTreeMap<TransactionKey, Vec<Element>>,
    one: &Transaction,
) -> Result<(), &'static str> {
    let has = |step: &Did| match step {
        Did::Append { key, element } => lists.get(key).map(|list| list.contains(element)),
        Did::Read { .. } => None,
    };
    let appended: Vec<bool> = one.steps.iter().filter_map(has).collect();
    let there = appended.iter().filter(|there| **there).count();
    if there != 0 && there != appended.len() {
        return Err("contains only a part of a transaction");
    }
    let reported_before = one.returned.is_some_and(|returned| returned < cut.began);
    match one.outcome {
        TransactionOutcome::Failed if there > 0 => Err("contains a failed transaction"),
        TransactionOutcome::Committed if reported_before && there < appended.len() => {
            Err("lacks a transaction that a client knew as committed before the cut began")
        }
        _ if one.invoked > cut.made && there > 0 => Err("contains a transaction that began after the cut"),
        _ => Ok(()),
    }
}
