//! Random transfers, crashes and audits, and the check of the balances at the end.

use super::*;

/// What a transfer does if it commits.
#[derive(Clone, Copy)]
struct Booked {
    from: usize,
    to: usize,
    amount: i64,
    memo: bool,
}

struct Story {
    bank: Bank,
    random: Random,
    open: Vec<Transfer>,
    all: BTreeMap<TransactionId, Booked>,
    reported: BTreeMap<TransactionId, bool>,
    audits: usize,
}

impl Story {
    fn new(seed: u64, bank: Bank) -> Self {
        let mut story = Story {
            bank,
            random: Rng::with_seed(seed),
            open: Vec::new(),
            all: BTreeMap::new(),
            reported: BTreeMap::new(),
            audits: 0,
        };
        story.bank.crash();
        story
    }

    fn below(&mut self, n: usize) -> usize {
        self.random.usize(..n)
    }

    fn step(&mut self, number: u64) {
        match self.below(40) {
            0..=7 if self.open.len() < 6 => self.begin(number),
            8..=9 => self.audit(),
            10..=15 => self.bank.pass(20),
            16 => self.bank.pass(500),
            17 if self.below(6) == 0 => self.crash(),
            20..=23 if !self.bank.sent.is_empty() => {
                let late = self.below(self.bank.sent.len());
                let (to, operation) = self.bank.sent[late].clone();
                self.bank.begin(to, operation);
            }
            24 if !self.open.is_empty() => {
                let stalls = self.below(self.open.len());
                self.open[stalls].stalled_until = self.bank.ms + self.random.u64(..3_000);
            }
            18..=19 if !self.open.is_empty() => {
                let dies = self.below(self.open.len());
                self.open.swap_remove(dies);
            }
            _ => self.bank.settle(),
        }
        self.go_on();
    }

    fn go_on(&mut self) {
        for mut transfer in std::mem::take(&mut self.open) {
            let stalled = transfer.stalled_until > self.bank.ms;
            if stalled || transfer.go_on(&mut self.bank, &mut self.reported) {
                self.open.push(transfer);
            }
        }
    }

    /// Crashes the node in the middle of its work. The coordinators receive every response that the node sent before
    /// the crash.
    fn crash(&mut self) {
        for _ in 0..self.below(12) {
            if let Some(event) = self.bank.inbox.pop_front() {
                self.bank.iterate(event);
            }
            self.go_on();
        }
        self.bank.crash();
        self.open.clear();
    }

    fn begin(&mut self, number: u64) {
        let (from, to) = (self.below(ACCOUNTS / 2), ACCOUNTS / 2 + self.below(ACCOUNTS / 2));
        let (from, to) = if self.below(2) == 0 { (from, to) } else { (to, from) };
        let memo = self.below(3) == 0;
        let amount = if memo { 0 } else { 1 + self.below(10) as i64 };
        let id = TransactionId::new(at(self.bank.ms).wall_ms, self.random.u64(..5), number);
        let mut transfer =
            Transfer { id, from, to, amount, memo, waits: BTreeMap::new(), step: Step::Deciding, stalled_until: 0 };
        let booked = Booked { from, to, amount, memo };
        self.all.insert(id, booked);
        transfer.read(&mut self.bank);
        self.open.push(transfer);
    }

    fn audit(&mut self) {
        if let Some(balances) = self.bank.audit(at(self.bank.ms).wall_ms) {
            let total: i64 = balances.iter().sum();
            assert_eq!(total, OPENING * ACCOUNTS as i64, "an audit saw {balances:?}");
            self.audits += 1;
        }
    }

    /// Stops all coordinators and waits until the groups have resolved the remaining transactions themselves. Then
    /// checks that the balances match the transactions' decisions.
    fn end(mut self) -> (usize, usize) {
        self.open.clear();
        self.bank.pass(5_000);
        let status = |bank: &Bank| {
            let node = bank.node.as_ref().unwrap();
            let groups: Vec<_> = node.group_statuses(at(bank.ms)).map(|group| group.transactions).collect();
            groups
        };
        assert!(
            status(&self.bank).iter().all(|group| group.in_doubt == 0 && group.locked_keys == 0 && group.waiting == 0),
            "{:?}",
            status(&self.bank)
        );
        let mut expected = vec![OPENING; ACCOUNTS];
        let mut committed = 0;
        let mut memos: BTreeMap<GroupId, (Version, String)> = BTreeMap::new();
        for (id, booked) in self.all.clone() {
            let Booked { from, to, amount, memo } = booked;
            let home = self.bank.accounts[from].1;
            let state = self.bank.ask(home, TransactionOperation::LookUp(id)).unwrap();
            let TransactionAnswer::State(state) = state else { panic!("{state:?}") };
            let parts = match &state {
                TransactionState::Decided(Decision::Committed { parts, .. }) => Some(parts.clone()),
                _ => None,
            };
            let is_committed = parts.is_some();
            if memo && let Some(parts) = parts {
                let paid = self.bank.accounts[to].1;
                let version = parts.iter().find(|part| part.participant == paid).unwrap().version;
                let last = memos.entry(paid.group).or_default();
                *last = last.clone().max((version, id.to_string()));
            }
            if let Some(reported) = self.reported.get(&id) {
                assert_eq!(*reported, is_committed, "{id} was reported with another outcome: {state:?}");
            }
            if is_committed {
                expected[from] -= amount;
                expected[to] += amount;
                committed += 1;
            }
        }
        let found = self.bank.audit(at(self.bank.ms).wall_ms);
        assert_eq!(found, Some(expected));
        for group in self.bank.groups() {
            let read = TransactionOperation::Read {
                begun_at_ms: at(self.bank.ms).wall_ms,
                seen: None,
                keys: vec![self.bank.memos[&group.group].clone()],
            };
            let Ok(TransactionAnswer::Observations(seen)) = self.bank.ask(group, read) else { panic!() };
            let value = seen.observed[0].value.as_ref().map(|found| found.value.clone()).unwrap_or_default();
            let text = String::from_utf8(value.to_vec()).unwrap();
            let last = memos.remove(&group.group).unwrap_or_default();
            assert_eq!((seen.observed[0].version, text), last, "the memo must be from the last committed transaction");
        }
        (committed, self.audits)
    }
}

fn run(seed: u64, bank: Bank) -> (usize, usize) {
    let mut story = Story::new(seed, bank);
    for number in 1..=400 {
        story.step(number);
    }
    story.end()
}

#[test]
fn balances_stay_correct_when_coordinators_and_the_node_crash() {
    let (mut committed, mut audits) = (0, 0);
    for seed in 0..150 {
        let (more, audited) = run(seed, Bank::new());
        committed += more;
        audits += audited;
    }
    assert!(committed > 1_500 && audits > 500, "{committed} commits, {audits} audits");
}

/// For each planted bug, at least one of 300 seeded runs must fail.
#[cfg(feature = "planted-bugs")]
#[test]
fn the_balance_check_finds_planted_bugs() {
    use crate::bugs::Bug;
    let bugs = [
        Bug::ForgetLocksOnFailover,
        Bug::AnswerBeforeDecided,
        Bug::ApplyIntentsTwice,
        Bug::VersionOfTheResolve,
        Bug::CommitAfterTheAbort,
        Bug::CommitPastLocks,
        Bug::DropUnresolvedCommits,
        Bug::PrepareAfterTheMark,
        Bug::ReadPastIntents,
    ];
    std::panic::set_hook(Box::new(|_| {}));
    let found = bugs.map(|bug| {
        (0..300).find(|seed| {
            let reported = std::panic::catch_unwind(|| {
                let mut bank = Bank::new();
                bank.bug = Some(bug);
                run(*seed, bank)
            });
            reported.is_err()
        })
    });
    let _ = std::panic::take_hook();
    let missed: Vec<_> = bugs.iter().zip(found).filter(|(_, found)| found.is_none()).collect();
    assert!(missed.is_empty(), "the balance check did not find these planted bugs: {missed:?}");
}
