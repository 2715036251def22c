//! `write-skew`: two linearizable clients break a rule that spans two keys, and two transactions keep it.

use super::stage::{Caller, Failure, Stage};
use super::words::{self, list};
use super::{Chapter, Scenario};
use fulcrum_api::task;
use fulcrum_client::{Error, Keyspace, Transaction, TransactionResult};
use fulcrum_types::Role;
use tokio::sync::Barrier;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "write-skew",
    title: "Write skew",
    chapter: Chapter::Transactions,
    concept: "Serializability",
    text: "One of two doctors must stay on call. Each sees that the other is on call, and signs off. They write \
           different keys, so even linearizable requests find no conflict. A transaction also checks at its commit \
           that its reads are still true.",
    steps: &[
        "Put Ann and Bob on call for two nights, in a group of ledger (raft)",
        "First night: both read the other's key at the same time, and sign off",
        "Second night: both do the same in a transaction",
    ],
    expected: "Plain requests leave no doctor on call. With transactions, one is aborted, reads again, and stays.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const KEYSPACE: &str = "ledger";
const ON: &str = "on";
const OFF: &str = "off";

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    stage.next_step();
    let (primary, [ledger]) = stage.arrange([(KEYSPACE, Role::Primary)]).await?;
    let keyspace = stage.lab.client().keyspace(KEYSPACE);
    let first_night = [ledger.new_key("ann"), ledger.new_key("bob")];
    let second_night = [ledger.new_key("ann"), ledger.new_key("bob")];
    put_on_call(&keyspace, &first_night).await?;
    put_on_call(&keyspace, &second_night).await?;
    let [ann, bob] = stage.callers(["Ann", "Bob"]).await?;

    stage.next_step();
    stage.open_diagram_here();
    // Neither doctor writes before both have read.
    let both_read = Barrier::new(2);
    let [ann_key, bob_key] = &first_night;
    tokio::try_join!(sign_off(&ann, ann_key, bob_key, &both_read), sign_off(&bob, bob_key, ann_key, &both_read))?;
    let on_call = count_on_call(stage, &keyspace, &first_night).await?;
    if on_call != 0 {
        return Err(Failure::broken(format!("both doctors signed off, but {on_call} are on call")));
    }
    stage.conclude(primary, "write skew: no doctor is on call");

    stage.next_step();
    let [ann_key, bob_key] = &second_night;
    let (ann_result, bob_result) = tokio::try_join!(
        sign_off_in_transaction(&ann, ann_key, bob_key, &both_read),
        sign_off_in_transaction(&bob, bob_key, ann_key, &both_read)
    )?;

    // Exactly one transaction may have signed off.
    let on_call = count_on_call(stage, &keyspace, &second_night).await?;
    let (name, stayed) = match (&ann_result.outcome, &bob_result.outcome, on_call) {
        (Ok(false), Ok(true), 1) => ("Ann", &ann_result),
        (Ok(true), Ok(false), 1) => ("Bob", &bob_result),
        _ => return Err(Failure::broken(format!("after both transactions, {on_call} doctors are on call"))),
    };
    stage.mark(primary, format!("{name} stays on call"));

    Ok(format!(
        "With plain requests, both doctors signed off. With transactions, the commit of {name} was aborted ({}). The \
         next attempt saw the other doctor's write, and {name} stayed on call.",
        list(stayed.retries.keys())
    ))
}

async fn put_on_call(keyspace: &Keyspace, doctors: &[String; 2]) -> Result<(), Error> {
    for doctor in doctors {
        keyspace.put(doctor, ON).send().await?;
    }
    Ok(())
}

/// Returns the number of doctors on call, and adds a note.
async fn count_on_call(
    stage: &Stage<'_>,
    keyspace: &Keyspace,
    [ann_key, bob_key]: &[String; 2],
) -> Result<usize, Error> {
    let reads = task::try_join_all([keyspace.get(ann_key).send(), keyspace.get(bob_key).send()]).await?;
    let states: Vec<String> = reads.iter().map(words::value).collect();
    stage.note(format!("Ann is {} call, and Bob is {} call", states[0], states[1]));
    Ok(states.iter().filter(|state| *state == ON).count())
}

/// Signs a doctor off if the other one is on call, with a separate read and write.
async fn sign_off(doctor: &Caller, own_key: &str, other_key: &str, both_read: &Barrier) -> Result<(), Error> {
    let keyspace = doctor.client.keyspace(KEYSPACE);
    let got = keyspace.get(other_key).send().await?;
    both_read.wait().await;
    if words::value(&got) == ON {
        keyspace.put(own_key, OFF).send().await?;
    }
    Ok(())
}

/// Like [`sign_off`], in one transaction. The outcome says whether the doctor has signed off.
async fn sign_off_in_transaction(
    doctor: &Caller,
    own_key: &str,
    other_key: &str,
    both_read: &Barrier,
) -> Result<TransactionResult<bool>, Error> {
    let mut attempts = 0;
    let transactions = doctor.client.transactions();
    let run = transactions.run(|transaction: Transaction| {
        attempts += 1;
        let is_first = attempts == 1;
        async move {
            let may_leave = transaction.get(KEYSPACE, other_key).await?.as_deref() == Some(ON.as_bytes());
            // A retry must not wait at the barrier, because the other doctor may have finished.
            if is_first {
                both_read.wait().await;
            }
            if may_leave {
                transaction.put(KEYSPACE, own_key, OFF);
            }
            Ok::<_, Error>(may_leave)
        }
    });
    run.await
}
