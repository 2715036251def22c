//! How a simulated client chooses the writes of a transaction from the values that it has read.

use super::*;

impl Client {
    /// Handles the values that were read, and chooses the writes.
    pub(super) fn has_read(&mut self, now: Time, seen: &[Observed]) -> ClientAction {
        let Some(open) = &self.open else {
            return ClientAction::Done;
        };
        match open.job.clone() {
            Job::Lists { touched, tested, consistent } => {
                let appends: Vec<bool> = touched.iter().map(|(_, append)| *append).collect();
                self.has_read_lists(now, seen, &appends, tested, consistent)
            }
            Job::Plain { append, .. } => self.has_read_lists(now, seen, &[append], true, true),
            Job::Transfer { amount, .. } => self.has_read_balances(now, seen, amount),
            Job::Statement => {
                let balances = seen.iter().map(balance).collect();
                self.bank.statement(open.began, now, balances);
                self.end(now, TransactionOutcome::Committed)
            }
            Job::Rewrite(_) => match &seen[0].value {
                None => self.end(now, TransactionOutcome::Failed),
                Some(value) => self.write_plainly(now, &seen[0], value.value.clone()),
            },
            Job::Open => ClientAction::Done,
        }
    }

    fn has_read_lists(
        &mut self,
        now: Time,
        seen: &[Observed],
        appends: &[bool],
        tested: bool,
        consistent: bool,
    ) -> ClientAction {
        let mut lists = Vec::new();
        for observed in seen {
            match decode(observed) {
                Ok(list) => lists.push(list),
                Err(reason) => return ClientAction::Broken(reason),
            }
        }
        let Some(ActiveTransaction { ticket: Ticket::Lists(ticket), items, job, .. }) = &self.open else {
            return ClientAction::Done;
        };
        for ((item, list), observed) in items.iter().zip(&lists).zip(seen) {
            let (key, seen) = (item.key.clone(), list.clone());
            self.log.saw_version(&key, observed.version, seen.len());
            self.log.step(ticket, Step::Read { key, seen });
        }
        let mut values: Vec<Option<Bytes>> = Vec::new();
        for ((item, list), append) in items.iter().zip(&mut lists).zip(appends) {
            if !append {
                values.push(None);
                continue;
            }
            self.elements += 1;
            let element = Element(self.number as u64 * 100_000 + self.elements);
            let key = item.key.clone();
            self.log.step(ticket, Step::Append { key, element });
            list.push(element);
            values.push(Some(encode(list)));
        }
        let reads_only = values.iter().all(Option::is_none);
        if reads_only && consistent {
            return self.end(now, TransactionOutcome::Committed);
        }
        match values.as_slice() {
            [Some(value)] if job.is_plain() => self.write_plainly(now, &seen[0], value.clone()),
            _ => self.commit(now, seen, values, tested),
        }
    }

    fn has_read_balances(&mut self, now: Time, seen: &[Observed], amount: i64) -> ClientAction {
        let (Some(from), Some(to)) = (balance(&seen[0]), balance(&seen[1])) else {
            return ClientAction::Broken("an opened account has no balance".into());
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
        let value = Bytes::from(crate::sim::transactions::workload::OPENING.to_string());
        let values = vec![Some(value); open.items.len()];
        self.commit(now, &absent, values, true)
    }
}
