//! Measures transfers among a few accounts with an increasing number of callers. The results are only reported:
//! they do not have to meet a performance target.

use super::accounts::Accounts;
use crate::Plan;
use crate::load::{KeyDraw, Load, closed_loop};
use crate::report::{Row, median};
use anyhow::Result;
use fulcrum_client::Error;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

const ACCOUNTS: u64 = 100;
const CALLERS: [usize; 5] = [1, 4, 16, 64, 256];
/// Divisor for the number of rounds. This measurement runs half as many rounds as the others.
const SHARE_OF_ROUNDS: u32 = 2;

/// Counters of transfers and their attempts.
#[derive(Default)]
struct Tally {
    committed: u64,
    attempts: u64,
    /// Transfers whose every attempt was aborted.
    given_up: u64,
    /// Number of aborted attempts by cause.
    causes: BTreeMap<&'static str, u64>,
}

struct ContentionRound {
    load: Load,
    tally: Tally,
}

impl ContentionRound {
    fn commits_per_second(&self) -> f64 {
        self.load.per_second * self.tally.committed as f64 / self.load.answered.max(1) as f64
    }

    fn retries(&self) -> f64 {
        (self.tally.attempts - self.tally.committed) as f64 / self.tally.committed.max(1) as f64
    }

    fn abort_rate(&self) -> f64 {
        (self.tally.attempts - self.tally.committed) as f64 / self.tally.attempts.max(1) as f64
    }
}

pub(super) async fn run(accounts: &Accounts, plan: Plan) -> Result<Vec<Row>> {
    let names: Vec<String> = (0..ACCOUNTS).map(name).collect();
    accounts.open_all(&names).await?;
    let mut rounds: Vec<Vec<ContentionRound>> = CALLERS.iter().map(|_| Vec::new()).collect();
    for _ in 0..plan.rounds.div_ceil(SHARE_OF_ROUNDS) {
        for (callers, rounds) in CALLERS.iter().zip(&mut rounds) {
            rounds.push(measure(accounts, *callers, plan.round).await?);
        }
    }
    accounts.check(&names).await?;
    Ok(CALLERS.iter().zip(&rounds).map(|(callers, rounds)| row(*callers, rounds)).collect())
}

fn name(number: u64) -> String {
    format!("hot{number:03}")
}

async fn measure(accounts: &Accounts, callers: usize, time: Duration) -> Result<ContentionRound> {
    let tally = Arc::new(Mutex::new(Tally::default()));
    let load = closed_loop(callers, time, |caller| {
        let (accounts, tally, mut draw) = (accounts.clone(), tally.clone(), KeyDraw::new(caller));
        move || {
            let (accounts, tally) = (accounts.clone(), tally.clone());
            let from = draw.below(ACCOUNTS);
            let to = (from + 1 + draw.below(ACCOUNTS - 1)) % ACCOUNTS;
            async move {
                let done = accounts.transfer(&name(from), &name(to)).await;
                let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
                match done {
                    Ok(done) => {
                        tally.committed += 1;
                        tally.attempts += u64::from(done.attempts);
                        for (cause, count) in done.retries {
                            *tally.causes.entry(cause).or_default() += u64::from(count);
                        }
                    }
                    Err(error) => {
                        let Some(Error::GaveUp { attempts, .. }) = error.downcast_ref() else {
                            return Err(error);
                        };
                        tally.given_up += 1;
                        tally.attempts += u64::from(*attempts);
                    }
                }
                Ok(())
            }
        }
    })
    .await?;
    let tally = std::mem::take(&mut *tally.lock().unwrap_or_else(PoisonError::into_inner));
    Ok(ContentionRound { load, tally })
}

fn row(callers: usize, rounds: &[ContentionRound]) -> Row {
    let each = |figure: fn(&ContentionRound) -> f64| median(rounds.iter().map(figure).collect());
    let mut causes: BTreeMap<&str, u64> = BTreeMap::new();
    for (cause, count) in rounds.iter().flat_map(|round| &round.tally.causes) {
        *causes.entry(cause).or_default() += count;
    }
    let given_up: u64 = rounds.iter().map(|round| round.tally.given_up).sum();
    let causes = causes.iter().map(|(cause, count)| format!(", {cause} {count}"));
    Row::new(
        &format!("transfers among {ACCOUNTS} accounts, callers: {callers}"),
        each(ContentionRound::commits_per_second),
        "/s",
        format!(
            "{:.1} % of attempts aborted, {:.3} retries per commit, p50 {:.1} ms, p99 {:.1} ms, {given_up} given up{}",
            each(ContentionRound::abort_rate) * 100.0,
            each(ContentionRound::retries),
            each(|round| round.load.p50_us) / 1e3,
            each(|round| round.load.p99_us) / 1e3,
            causes.collect::<String>(),
        ),
    )
}
