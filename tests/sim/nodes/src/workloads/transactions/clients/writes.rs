//! How a simulated client chooses the writes of a transaction from the values that it has read.

use super::*;
use crate::workloads::transactions::workload::OPENING_BALANCE;

impl Client {
    /// Handles the values that were read, and chooses the writes.
    pub(super) fn choose_writes(&mut self, now: Time, seen: &[Observed]) -> ClientAction {
        let Some(open) = &self.open else {
            return ClientAction::Done;
        };
        match open.job.clone() {
            Job::Lists { touched, uses_conditions, consistent } => {
                let appends: Vec<bool> = touched.iter().map(|(_, append)| *append).collect();
                self.append_to_lists(now, seen, &appends, uses_conditions, consistent)
            }
            Job::Plain { append, .. } => self.append_to_lists(now, seen, &[append], true, true),
            Job::Transfer { amount, .. } => self.transfer(now, seen, amount),
            Job::Statement => {
                let balances = seen.iter().map(balance).collect();
                self.bank.statement(open.began, now, balances);
                self.end(now, TransactionOutcome::Committed)
            }
            Job::Rewrite(_) => match &seen[0].value {
                None => self.end(now, TransactionOutcome::Failed),
                Some(value) => self.write_without_coordinator(now, &seen[0], value.value.clone()),
            },
            Job::Open => ClientAction::Done,
        }
    }

    /// Logs the lists that were read, and appends to those that `appends` selects.
    fn append_to_lists(
        &mut self,
        now: Time,
        seen: &[Observed],
        appends: &[bool],
        uses_conditions: bool,
        consistent: bool,
    ) -> ClientAction {
        let lists: Vec<_> = match seen.iter().map(decode).collect() {
            Ok(lists) => lists,
            Err(reason) => return ClientAction::Fail(reason),
        };
        let elements: Vec<_> = appends.iter().map(|appends| appends.then(|| self.next_element())).collect();
        let Some(ActiveTransaction { ticket: Ticket::Lists(ticket), items, job, .. }) = &self.open else {
            return ClientAction::Done;
        };

        for ((item, list), observed) in items.iter().zip(&lists).zip(seen) {
            self.log.saw_version(&item.key, observed.version, list.len());
            self.log.step(ticket, Step::Read { key: item.key.clone(), seen: list.clone() });
        }
        let mut values = Vec::new();
        for ((item, list), element) in items.iter().zip(lists).zip(elements) {
            if let Some(element) = element {
                self.log.step(ticket, Step::Append { key: item.key.clone(), element });
            }
            values.push(element.map(|element| encode(&[list, vec![element]].concat())));
        }

        match values.as_slice() {
            _ if consistent && !appends.contains(&true) => self.end(now, TransactionOutcome::Committed),
            [Some(value)] if job.is_plain() => self.write_without_coordinator(now, &seen[0], value.clone()),
            _ => self.commit(now, seen, values, uses_conditions),
        }
    }

    fn transfer(&mut self, now: Time, seen: &[Observed], amount: i64) -> ClientAction {
        let (Some(from), Some(to)) = (balance(&seen[0]), balance(&seen[1])) else {
            return ClientAction::Fail("an opened account has no balance".into());
        };
        if from < amount {
            return self.end(now, TransactionOutcome::Failed);
        }
        let value = |balance: i64| Some(Bytes::from(balance.to_string()));
        self.commit(now, seen, vec![value(from - amount), value(to + amount)], false)
    }

    /// Writes all opening balances, on the condition that no account exists yet. A late retry therefore has no effect.
    pub(super) fn open_accounts(&mut self, now: Time) -> ClientAction {
        let Some(open) = &self.open else {
            return ClientAction::Done;
        };
        let absent = vec![Observed::default(); open.items.len()];
        let value = Bytes::from(OPENING_BALANCE.to_string());
        let values = vec![Some(value); open.items.len()];
        self.commit(now, &absent, values, true)
    }
}
