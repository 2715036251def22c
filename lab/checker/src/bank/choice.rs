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

    // A cheap check first: each account on its own must be able to reach its difference.
    let mut search = ChoiceSearch::new(difference, moves, budget);
    let mut unbalanced = (0..difference.len()).filter(|&account| difference[account] != 0);
    if unbalanced.any(|account| !search.is_reachable(account)) {
        return Choice::Impossible;
    }

    search.run()
}

/// A backtracking search over the subsets.
struct ChoiceSearch<'a> {
    moves: &'a [Move],
    /// For each account, the indices in `moves` of the transfers that involve the account.
    transfers_of: Vec<Vec<usize>>,
    /// For each account, the part of its balance difference that the chosen transfers do not explain yet.
    unexplained: Vec<i128>,
    /// For each account, the total amount that can still be added by transfers that the search has not yet included or
    /// excluded. `max_debit` is the total amount that these transfers can remove.
    max_credit: Vec<i128>,
    max_debit: Vec<i128>,
    /// For each transfer, whether the search has neither included nor excluded it.
    undecided: Vec<bool>,
    /// For each transfer, whether it is in the current subset.
    included: Vec<bool>,
    /// Number of remaining steps.
    budget: u64,
}

impl<'a> ChoiceSearch<'a> {
    fn new(difference: &[i128], moves: &'a [Move], budget: u64) -> Self {
        let accounts = difference.len();
        let mut search = ChoiceSearch {
            moves,
            transfers_of: vec![Vec::new(); accounts],
            unexplained: difference.to_vec(),
            max_credit: vec![0; accounts],
            max_debit: vec![0; accounts],
            undecided: vec![true; moves.len()],
            included: vec![false; moves.len()],
            budget,
        };

        for (n, transfer) in moves.iter().enumerate() {
            search.transfers_of[transfer.from].push(n);
            search.transfers_of[transfer.to].push(n);
            search.max_debit[transfer.from] += transfer.amount;
            search.max_credit[transfer.to] += transfer.amount;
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
        sums.contains(&self.unexplained[account])
    }

    /// Includes or excludes one transfer after another, and backtracks when an account can no longer be balanced.
    fn run(&mut self) -> Choice {
        // The decisions so far, as a stack: each transfer, and whether it is included.
        let mut decided: Vec<(usize, bool)> = Vec::new();
        while let Some(account) = self.most_constrained_account() {
            if self.budget == 0 {
                return Choice::Undecided;
            }
            self.budget -= 1;

            // Try to include the next transfer of this account.
            let mut is_feasible = false;
            if let Some(next) = self.transfers_of[account].iter().copied().find(|n| self.undecided[*n]) {
                is_feasible = self.decide(next, true);
                decided.push((next, true));
            }

            // Backtrack to the last included transfer, and exclude it instead.
            while !is_feasible {
                let Some((n, included)) = decided.pop() else {
                    return Choice::Impossible;
                };
                self.undo(n, included);
                if included {
                    is_feasible = self.decide(n, false);
                    decided.push((n, false));
                }
            }
        }
        Choice::Subset((0..self.moves.len()).filter(|&n| self.included[n]).collect())
    }

    /// Returns the account to examine next. Among the accounts whose balance difference is not fully explained, it has
    /// the fewest transfers left to include or exclude.
    fn most_constrained_account(&self) -> Option<usize> {
        let left = |account: &usize| self.transfers_of[*account].iter().filter(|n| self.undecided[**n]).count();
        let unbalanced = (0..self.unexplained.len()).filter(|&account| self.unexplained[account] != 0);
        unbalanced.min_by_key(left)
    }

    /// Includes transfer `n` in the subset if `include` is true, and otherwise excludes it. Returns whether the remaining
    /// transfers might still explain the balance differences of its two accounts.
    fn decide(&mut self, n: usize, include: bool) -> bool {
        let transfer = self.moves[n];
        self.undecided[n] = false;
        self.included[n] = include;
        self.max_debit[transfer.from] -= transfer.amount;
        self.max_credit[transfer.to] -= transfer.amount;
        if include {
            self.unexplained[transfer.from] += transfer.amount;
            self.unexplained[transfer.to] -= transfer.amount;
        }
        self.can_balance(transfer.from) && self.can_balance(transfer.to)
    }

    /// Reverts a call of `decide` with the same arguments.
    fn undo(&mut self, n: usize, include: bool) {
        let transfer = self.moves[n];
        self.undecided[n] = true;
        self.included[n] = false;
        self.max_debit[transfer.from] += transfer.amount;
        self.max_credit[transfer.to] += transfer.amount;
        if include {
            self.unexplained[transfer.from] -= transfer.amount;
            self.unexplained[transfer.to] += transfer.amount;
        }
    }

    /// Whether the account's unexplained balance difference lies within what the remaining transfers can add or remove.
    /// A transfer is remaining until the search includes or excludes it.
    fn can_balance(&self, account: usize) -> bool {
        let unexplained = self.unexplained[account];
        -self.max_debit[account] <= unexplained && unexplained <= self.max_credit[account]
    }
}
