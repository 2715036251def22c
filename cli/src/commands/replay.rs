//! `fulcrum failover replay`: reapplies the writes that a failover lost, except to keys that have been written since.
//! A complete replay closes the loss. `fulcrum failover dismiss` closes it without a replay.
//!
//! A **loss certificate** lists the lost writes of one failover. For each of its keys, the command:
//!
//! 1. omits the writes of which another attempt has survived;
//! 2. reads the key, and lets [`crate::replay`] compute the value that the lost writes lead to;
//! 3. with `--yes`, writes that value on the condition that the key is unchanged since the failover.

use crate::args::ReplayArgs;
use crate::context::{CommandResult, Context, note, print, show_plan};
use crate::exit::{CliError, Exit, OrFail, OrFailChange};
use crate::ids::group_id;
use crate::key::show_key;
use crate::render::{ProgressDisplay, count, number_of, words};
use crate::replay::{LostKey, LostWrite, ReplayAction, lost_keys, replay_start};
use fulcrum_client::{Certificate, Client, Error, Keyspace, Outcome, UnfinishedWrite};
use fulcrum_types::{Condition, Level};
use futures::{StreamExt, stream};
use serde_json::json;
use std::time::Duration;

/// Consistency level for reading a key before replaying its lost writes. The staleness bound ensures that the read sees
/// a state from after the failover. If the read misses a newer write, the replayed write fails its condition and
/// overwrites nothing.
const FRESH: Level = Level::Bounded(Duration::from_millis(100));
/// Maximum number of keys processed concurrently.
const CONCURRENT_KEYS: usize = 32;
/// Maximum number of keys listed for each kind of outcome.
const LISTED_MAX: usize = 20;

/// Outcomes of a replay, accumulated over all keys.
#[derive(Default)]
struct ReplayCounts {
    /// Number of keys that get a value.
    put: u64,
    /// Number of keys that are deleted.
    deleted: u64,
    /// Number of keys that need no change.
    same: u64,
    /// The keys with the outcome [`KeyOutcome::WrittenSince`].
    written_since: Vec<LostKey>,
    /// The keys with the outcome [`KeyOutcome::Absent`].
    absent: Vec<LostKey>,
    /// The keys with the outcome [`KeyOutcome::Unverified`].
    unverified: Vec<LostKey>,
    /// Number of lost writes whose outcome records have expired. The replay cannot tell whether another attempt of such
    /// a write survived the failover.
    expired_outcomes: u64,
    /// The keys whose read or write failed.
    failed: Vec<(LostKey, Error)>,
}

/// What the command did with a key, or would do with `--yes`.
enum KeyOutcome {
    Put,
    Deleted,
    /// The key already has the value that the lost writes lead to.
    Same,
    /// A client has changed the key since the failover.
    WrittenSince,
    /// The key has no value, and may have been deleted or have expired. Only `--absent` restores it.
    Absent,
    /// A lost increment or append may have been applied already. Only `--unverified` restores it.
    Unverified,
}

/// How much of a loss certificate a command needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    CountsOnly,
    WithEntries,
}

/// Replays lost writes, or shows what a replay would do.
pub(crate) async fn run(context: &Context, args: &ReplayArgs) -> CommandResult {
    let mut counts = ReplayCounts::default();
    let mut unfinished = Vec::new();
    for group in &args.groups {
        // Replay the newest certificate first. Its lost writes are based on the state that survived the older failovers.
        for certificate in certificates_of(context, group, args.epoch, Detail::WithEntries).await? {
            // A part of the lost writes can lead to outdated values, which would block a replay of all of them.
            let epoch = certificate.new_epoch.0;
            if args.yes && !certificate.extent_known && !args.unverified {
                unfinished
                    .push(format!("the loss of {group} in epoch {epoch} has an unknown extent; add --unverified"));
                break;
            }

            let restorable_before = counts.still_restorable();
            replay_certificate(context, args, &certificate, &mut counts).await?;
            if !args.yes || !is_open(&certificate) {
                continue;
            }

            // A loss stays open while another replay could restore more of it.
            if replay_start(&certificate).is_none() || counts.still_restorable() > restorable_before {
                unfinished.push(format!(
                    "the loss of {group} in epoch {epoch} stays open; to accept it, run \
                     `fulcrum failover dismiss {group} --epoch {epoch}`"
                ));
            } else if let Err(error) = close_loss(context, &certificate).await {
                note(format!("the writes were replayed, but their alert continues: {error}"));
            }
        }
    }

    show(context, args, &counts)?;

    // A failed key does not stop the others. It fails the command after the summary.
    let Some((lost, error)) = counts.failed.first() else {
        if unfinished.is_empty() {
            return Ok(Exit::Ok);
        }
        return Err(CliError::new(Exit::Failed, "INCOMPLETE", "the replay is not complete", "").listing(unfinished));
    };
    let keys = number_of(counts.failed.len() as u64, "key");
    let what = format!("{keys} could not be restored; the first one is '{}'", show_key(&lost.key));
    Err(CliError::client(what, error).remedy("repeat the command; keys that are already restored do not change"))
}

/// Replays the keys of one loss certificate concurrently, and adds their outcomes to `counts`.
async fn replay_certificate(
    context: &Context,
    args: &ReplayArgs,
    certificate: &Certificate,
    counts: &mut ReplayCounts,
) -> Result<(), CliError> {
    let client = &context.client().await?;
    let job = ReplayJob {
        client,
        keyspace: &client.keyspace(&certificate.keyspace),
        args,
        tombstone_retention: tombstone_retention(client, &certificate.keyspace).await?,
    };

    // Group the lost writes by key, and announce the work.
    let lost = lost_keys(certificate, args.never_acknowledged);
    let label = format!("{} {} -> {}", certificate.group, certificate.old_epoch, certificate.new_epoch);
    let keys = number_of(lost.len() as u64, "key");
    show_plan(format!(
        "replay the lost writes of {label} to {keys} of '{}', unless written since",
        certificate.keyspace
    ));

    // Keys are independent of each other, so their order does not matter.
    let progress = ProgressDisplay::start(&label, Some(lost.len() as u64));
    let mut replays = stream::iter(lost).map(|lost| job.replay_key(lost)).buffer_unordered(CONCURRENT_KEYS);
    while let Some(replay) = replays.next().await {
        counts.add(replay);
        progress.add(1);
    }
    progress.finish();
    Ok(())
}

/// Closes the open losses of groups without replaying them.
pub(crate) async fn dismiss(context: &Context, groups: &[String], epoch: Option<u64>) -> CommandResult {
    let mut dismissed = 0;
    for group in groups {
        let certificates = certificates_of(context, group, epoch, Detail::CountsOnly).await?;
        for certificate in certificates.iter().filter(|certificate| is_open(certificate)) {
            let writes = number_of(certificate.acknowledged_lost, "lost write");
            show_plan(format!("dismiss {writes} of {group} in keyspace '{}'", certificate.keyspace));
            close_loss(context, certificate).await?;
            dismissed += certificate.acknowledged_lost;
        }
    }
    context.show(json!({"dismissed": dismissed}), format!("dismissed {}\n", number_of(dismissed, "lost write")))
}

/// Whether the certificate lists acknowledged writes that no operator has replayed or dismissed.
fn is_open(certificate: &Certificate) -> bool {
    certificate.acknowledged_lost > 0 && !certificate.closed
}

/// Records in the cluster that an operator has handled the loss, which ends its alert.
async fn close_loss(context: &Context, certificate: &Certificate) -> Result<(), CliError> {
    let admin = context.admin().await?;
    let group = certificate.group;
    admin
        .close_losses(group, vec![certificate.loss_id])
        .await
        .or_fail_change(format!("cannot close the loss of {group}"), "fulcrum failover report")
}

/// Returns a group's loss certificates, newest first. Omits closed ones unless `epoch` names them, so that a replay does
/// not restore writes that an operator has dismissed.
async fn certificates_of(
    context: &Context,
    group: &str,
    epoch: Option<u64>,
    detail: Detail,
) -> Result<Vec<Certificate>, CliError> {
    let group = group_id(group)?;
    let with_entries = detail == Detail::WithEntries;
    let admin = context.admin().await?;
    let report = admin.failover_report(Some(group), with_entries).await.or_fail("cannot read the loss certificates")?;
    if with_entries && !report.unreachable.is_empty() {
        note(format!(
            "cannot restore lost writes that are stored only on these nodes, which did not respond: {}",
            words(&report.unreachable)
        ));
    }

    // Select the requested failover, or all of them.
    let mut certificates = report.certificates;
    certificates.retain(|certificate| epoch.is_none_or(|epoch| certificate.new_epoch.0 == epoch));
    certificates.sort_by_key(|certificate| std::cmp::Reverse(certificate.new_epoch));
    warn_of_unknown_extents(&certificates);

    // A group whose losses are all closed is not an error, so this check precedes the removal of closed certificates.
    if certificates.is_empty() {
        let what = format!("nothing to restore in {group}");
        let error = CliError::new(Exit::NotFound, "NOT_FOUND", what, "no loss certificate matches");
        return Err(error.remedy("run `fulcrum failover report` to list all loss certificates"));
    }
    certificates.retain(|certificate| epoch.is_some() || !certificate.closed);
    Ok(certificates)
}

/// Names the failovers whose certificates may be incomplete.
fn warn_of_unknown_extents(certificates: &[Certificate]) {
    let unknown: Vec<String> = certificates
        .iter()
        .filter(|certificate| !certificate.extent_known)
        .map(|certificate| certificate.new_epoch.to_string())
        .collect();
    if !unknown.is_empty() {
        note(format!(
            "the failover to epoch {} may have lost more writes than are listed; start the old primary if you can",
            unknown.join(", ")
        ));
    }
}

/// Returns how long the keyspace remembers a deleted key. Within this time, a condition detects the deletion.
async fn tombstone_retention(client: &Client, keyspace: &str) -> Result<Duration, CliError> {
    let keyspaces = client.admin().list_keyspaces().await.or_fail("cannot read the keyspaces")?;
    let found = keyspaces.into_iter().find(|found| found.name == keyspace);
    // If the keyspace was dropped, each write fails with an error that says so.
    Ok(found.map_or(Duration::ZERO, |found| found.options.tombstone_retention))
}

/// The shared inputs for replaying the keys of one loss certificate.
struct ReplayJob<'a> {
    client: &'a Client,
    keyspace: &'a Keyspace,
    args: &'a ReplayArgs,
    tombstone_retention: Duration,
}

/// The result of replaying one key.
struct KeyReplay {
    lost: LostKey,
    outcome: Result<KeyOutcome, Error>,
    /// Number of its writes whose outcome records have expired.
    expired_outcomes: u64,
}

impl ReplayJob<'_> {
    /// Replays the lost writes of one key.
    async fn replay_key(&self, mut lost: LostKey) -> KeyReplay {
        let expired_outcomes = match self.leave_out_retries(&mut lost).await {
            Ok(expired_outcomes) => expired_outcomes,
            Err(error) => return KeyReplay { lost, outcome: Err(error), expired_outcomes: 0 },
        };
        if lost.writes.iter().any(|write| write.op.mutation.is_append()) {
            let outcome = self.append_again(&lost).await;
            return KeyReplay { lost, outcome, expired_outcomes };
        }

        // A repeated put or delete only takes effect as late as its client learned of it. An increment counts twice.
        let may_count_twice = expired_outcomes > 0 && lost.writes.iter().any(|write| write.op.is_increment());
        let outcome = self.restore_key(&lost, may_count_twice).await;
        KeyReplay { lost, outcome, expired_outcomes }
    }

    /// Removes from `lost` each write that was not really lost, because another attempt with the same idempotency key
    /// survived the failover. A write whose outcome record has expired cannot be checked and stays in `lost`. Returns
    /// the number of these unchecked writes.
    async fn leave_out_retries(&self, lost: &mut LostKey) -> Result<u64, Error> {
        let mut expired_outcomes = 0;
        let mut really_lost: Vec<LostWrite> = Vec::with_capacity(lost.writes.len());
        for write in lost.writes.drain(..) {
            if let Some(idempotency) = write.idempotency {
                let attempt = UnfinishedWrite::of(self.keyspace.name(), lost.key.clone(), idempotency);
                match self.client.outcome(&attempt).await? {
                    Outcome::Known(_) => continue,
                    Outcome::NotSeen => {}
                    Outcome::Expired => expired_outcomes += 1,
                }
            }
            really_lost.push(write);
        }

        lost.writes = really_lost;
        Ok(expired_outcomes)
    }

    /// Adds lost appends to the end of their feed. They get new keys, so nothing shows whether an earlier replay has
    /// added them already.
    async fn append_again(&self, lost: &LostKey) -> Result<KeyOutcome, Error> {
        if !self.args.unverified {
            return Ok(KeyOutcome::Unverified);
        }
        if self.args.yes {
            self.keyspace.batch_write(lost.writes.iter().map(|write| write.op.clone())).await?;
        }
        Ok(KeyOutcome::Put)
    }

    /// Gives a key the value that its lost writes lead to. Without `--yes`, it only reads.
    async fn restore_key(&self, lost: &LostKey, may_count_twice: bool) -> Result<KeyOutcome, Error> {
        let present = self.keyspace.get(&lost.key).at(FRESH).await?.value;
        let now_ms = self.client.time_ms().await?;
        let action = match lost.action(present.as_ref(), now_ms, self.tombstone_retention) {
            ReplayAction::Absent(_) if !self.args.absent => return Ok(KeyOutcome::Absent),
            ReplayAction::Absent(action) => *action,
            action => action,
        };

        // Build the write, unless the key must stay as it is.
        let (write, outcome) = match action {
            ReplayAction::Same | ReplayAction::Absent(_) => return Ok(KeyOutcome::Same),
            ReplayAction::WrittenSince => return Ok(KeyOutcome::WrittenSince),
            ReplayAction::Delete => (self.keyspace.delete(&lost.key), KeyOutcome::Deleted),
            ReplayAction::Put { value, expires_at_ms } => {
                (self.keyspace.put(&lost.key, value).expires_at_ms(expires_at_ms), KeyOutcome::Put)
            }
        };

        if may_count_twice && !self.args.unverified {
            return Ok(KeyOutcome::Unverified);
        }
        if !self.args.yes {
            return Ok(outcome);
        }

        // The condition protects a write that a client makes after the read above.
        let written = write.only_if(Condition::UnchangedSince(lost.common)).await?;
        Ok(if written.applied() { outcome } else { KeyOutcome::WrittenSince })
    }
}

impl ReplayCounts {
    /// Number of keys that another replay could still restore.
    fn still_restorable(&self) -> usize {
        self.absent.len() + self.unverified.len() + self.failed.len()
    }

    /// Counts the outcome of one key.
    fn add(&mut self, KeyReplay { lost, outcome, expired_outcomes }: KeyReplay) {
        self.expired_outcomes += expired_outcomes;
        match outcome {
            Ok(KeyOutcome::Put) => self.put += 1,
            Ok(KeyOutcome::Deleted) => self.deleted += 1,
            Ok(KeyOutcome::Same) => self.same += 1,
            Ok(KeyOutcome::WrittenSince) => self.written_since.push(lost),
            Ok(KeyOutcome::Absent) => self.absent.push(lost),
            Ok(KeyOutcome::Unverified) => self.unverified.push(lost),
            Err(error) => self.failed.push((lost, error)),
        }
    }
}

/// Formats the first [`LISTED_MAX`] keys.
fn first_keys(lost: &[LostKey]) -> Vec<String> {
    lost.iter().take(LISTED_MAX).map(|lost| show_key(&lost.key)).collect()
}

/// Lists the keys that the replay has left alone for one reason. Empty if there are none.
fn unchanged_line(lost: &[LostKey], why: &str) -> String {
    if lost.is_empty() {
        return String::new();
    }
    let more = if lost.len() > LISTED_MAX { " ..." } else { "" };
    format!("{} not changed, {why}: {}{more}\n", number_of(lost.len() as u64, "key"), first_keys(lost).join(" "))
}

/// Prints the summary of a replay, as JSON or as text.
fn show(context: &Context, args: &ReplayArgs, counts: &ReplayCounts) -> Result<(), CliError> {
    if context.json() {
        return context.print_json(&json!({
            "done": args.yes,
            "put": counts.put,
            "deleted": counts.deleted,
            "same": counts.same,
            "written_since": counts.written_since.len(),
            "written_since_keys": first_keys(&counts.written_since),
            "absent": counts.absent.len(),
            "absent_keys": first_keys(&counts.absent),
            "unverified": counts.unverified.len(),
            "unverified_keys": first_keys(&counts.unverified),
            "outcome_expired": counts.expired_outcomes,
            "failed": counts.failed.len(),
        }));
    }

    // The changed keys come first, then the unchanged ones by reason.
    let mut text = if args.yes {
        format!("restored {}, deleted {}\n", number_of(counts.put, "key"), count(counts.deleted))
    } else {
        format!(
            "would restore {} and delete {}; run the command with --yes to do it\n",
            number_of(counts.put, "key"),
            count(counts.deleted)
        )
    };
    text.push_str(&format!("no change needed: {}\n", number_of(counts.same, "key")));
    text += &unchanged_line(&counts.written_since, "written or deleted since the failover");
    text += &unchanged_line(
        &counts.absent,
        "absent and possibly deleted or expired since the failover (restore them with --absent)",
    );
    text += &unchanged_line(
        &counts.unverified,
        "with increments or appends that could count twice (restore them with --unverified)",
    );
    print(text)?;

    // Warn of writes that the replay may apply a second time.
    if counts.expired_outcomes > 0 {
        note(format!(
            "{} may have survived the failover through another attempt; this cannot be checked, because the stored \
             outcomes have expired",
            number_of(counts.expired_outcomes, "lost write")
        ));
    }
    Ok(())
}
