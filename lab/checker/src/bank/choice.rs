//! Searches for a subset of transfers that explains the difference between observed and expected balances. Each
//! transfer counts completely or not at all.
//!
//! This is a multidimensional subset-sum problem. It takes exponential time in general, but is easy while few transfers
//! are in flight or have an unknown outcome. A step budget limits the search, so the result can be "undecided".

use std::collections::HashSet;

/// Maximum number of subset sums that `is_reachable` stores for one account. Beyond this limit, `is_reachable` gives up
/// and assumes that the account's balance difference can be explained.
const SUMS_MAX: usize = 20_000;

/// A transfer between two different accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) amount: i128,
}

/// Result of the search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// A subset of the transfers explains the balance difference. Contains their indices.
    Subset(Vec<usize>),
    /// No subset of the transfers explains the balance difference.
    Impossible,
    /// The search used up its step budget without a result.
    Undecided,
}

/// Searches for a subset of `moves` that changes each account by its entry in `difference`.
pub(super) fn choose(difference: &[i128], moves: &[Move], budget: u64) -> Choice {
    // Transfers only move money, so the differences must add up to zero.
    if difference.iter().sum::<i128>() != 0 {
        return Choice::Impossible;
    }

    let mut search = ChoiceSearch::new(difference, moves, budget);
    let mut unbalanced = (0..difference.len()).filter(|&account| difference[account] != 0);
    if unbalanced.any(|account| !search.is_reachable(account)) {
        return Choice::Impossible;
    }

    match search.run() {
        Some(true) => Choice::Subset((0..moves.len()).filter(|&m| search.included[m]).collect()),
        Some(false) => Choice::Impossible,
        None => Choice::Undecided,
    }
}

struct ChoiceSearch<'a> {
    moves: &'a [Move],
    /// For each account, the indices in `moves` of the transfers that involve the account.
    transfers_of: Vec<Vec<usize>>,
    /// For each account, the part of its balance difference that the chosen transfers do not explain yet.
    missing: Vec<i128>,
    /// For each account, the total amount that can still be added by transfers that the search has not yet included or
    /// excluded. `can_take` is the total amount that these transfers can remove.
    can_bring: Vec<i128>,
    can_take: Vec<i128>,
    undecided: Vec<bool>,
    included: Vec<bool>,
    budget: u64,
}

impl<'a> ChoiceSearch<'a> {
    fn new(difference: &[i128], moves: &'a [Move], budget: u64) -> Self {
        let accounts = difference.len();
        let mut search = ChoiceSearch {
            moves,
            transfers_of: vec![Vec::new(); accounts],
            missing: difference.to_vec(),
            can_bring: vec![0; accounts],
            can_take: vec![0; accounts],
            undecided: vec![true; moves.len()],
            included: vec![false; moves.len()],
            budget,
        };

        for (n, transfer) in moves.iter().enumerate() {
            search.transfers_of[transfer.from].push(n);
            search.transfers_of[transfer.to].push(n);
            search.can_take[transfer.from] += transfer.amount;
            search.can_bring[transfer.to] += transfer.amount;
        }
        search
    }

    /// Whether some subset of this account's transfers produces its balance difference, ignoring all other accounts.
    fn is_reachable(&self, account: usize) -> bool {
        let mut sums = HashSet::from([0]);
        for &n in &self.transfers_of[account] {
            let transfer = self.moves[n];
            let change = if transfer.to == account { transfer.amount } else { -transfer.amount };
            let more: Vec<i128> = sums.iter().map(|sum| sum + change).collect();
            sums.extend(more);
            if sums.len() > SUMS_MAX {
                return true;
            }
        }
        sums.contains(&self.missing[account])
    }

    /// Includes or excludes one transfer after another, and backtracks when an account can no longer be balanced.
    /// Returns `None` if the step budget is used up.
    fn run(&mut self) -> Option<bool> {
        let mut decided: Vec<(usize, bool)> = Vec::new();
        while let Some(account) = self.tightest() {
            if self.budget == 0 {
                return None;
            }
            self.budget -= 1;

            // Try to include the next transfer of this account.
            let mut is_feasible = false;
            if let Some(next) = self.transfers_of[account].iter().copied().find(|n| self.undecided[*n]) {
                is_feasible = self.decide(next, true);
                decided.push((next, true));
            }

            while !is_feasible {
                let Some((n, included)) = decided.pop() else {
                    return Some(false);
                };
                self.undo(n, included);
                if included {
                    is_feasible = self.decide(n, false);
                    decided.push((n, false));
                }
            }
        }
        Some(true)
    }

    /// Returns the account to examine next. Among the accounts whose balance difference is not fully explained, it has
    /// the fewest transfers left to include or exclude.
    fn tightest(&self) -> Option<usize> {
        let left = |account: &usize| self.transfers_of[*account].iter().filter(|n| self.undecided[**n]).count();
        let unbalanced = (0..self.missing.len()).filter(|&account| self.missing[account] != 0);
        unbalanced.min_by_key(left)
    }

    /// Includes transfer `n` in the subset if `include` is true, and otherwise excludes it. Returns whether the remaining
    /// transfers might still explain the balance differences of its two accounts.
    fn decide(&mut self, n: usize, include: bool) -> bool {
        let transfer = self.moves[n];
        self.undecided[n] = false;
        self.included[n] = include;
        self.can_take[transfer.from] -= transfer.amount;
        self.can_bring[transfer.to] -= transfer.amount;
        if include {
            self.missing[transfer.from] += transfer.amount;
            self.missing[transfer.to] -= transfer.amount;
        }
        self.can_balance(transfer.from) && self.can_balance(transfer.to)
    }

    fn undo(&mut self, n: usize, include: bool) {
        let transfer = self.moves[n];
        self.undecided[n] = true;
        self.included[n] = false;
        self.can_take[transfer.from] += transfer.amount;
        self.can_bring[transfer.to] += transfer.amount;
        if include {
            self.missing[transfer.from] -= transfer.amount;
            self.missing[transfer.to] += transfer.amount;
        }
    }

    /// Whether the account's unexplained balance difference lies within what the remaining transfers can add or remove.
    /// A transfer is remaining until the search includes or excludes it.
    fn can_balance(&self, account: usize) -> bool {
        let missing = self.missing[account];
        -self.can_take[account] <= missing && missing <= self.can_bring[account]
    }
}
