//! `fulcrum backup restore --prefix`: writes the absent keys of some prefixes into a live keyspace.
//!
//! It acts like any other client. It stores no progress and changes no option, and the quota applies to its puts. After
//! an interruption, the same command finds the written keys, and continues with the others.

use super::absent;
use super::input::RestoreInput;
use super::last_batches::are_stored;
use crate::args::BackupRestoreArgs;
use crate::backup::manifest::KeyspaceEntry;
use crate::backup::{Manifest, order};
use crate::commands::backup::{LISTED_MAX, blocking, page_deadline, plan};
use crate::context::{CommandResult, Context, confirm, key_from, note, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::key::show_key;
use crate::loader::{BatchSender, LoadResult, LoadedValues, NumberedRecord};
use crate::outage::retry;
use crate::render::{ProgressDisplay, count, number_of};
use bytes::Bytes;
use fulcrum_client::{Client, Error, Keyspace, KeyspaceOptions, RequestError};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::{Conflicts, Level};
use futures::{StreamExt, stream};
use serde::Serialize;
use std::cell::{Cell, OnceCell};

/// The saved keyspace, and the live one that gets its keys.
pub(super) struct PrefixTarget<'a> {
    entry: &'a KeyspaceEntry,
    keyspace: Keyspace,
    options: KeyspaceOptions,
}

/// What has happened to the saved keys.
#[derive(Default, Serialize)]
struct PrefixReport {
    /// Number of written values. A dry run counts those that it would write.
    written: u64,
    /// Number of existing keys with their saved values.
    same: u64,
    /// Number of existing keys with other values.
    changed: u64,
    /// Number of values that had expired.
    expired: u64,
    /// The first of the existing keys with other values.
    changed_keys: Vec<String>,
}

/// The result of one batch.
#[derive(Default)]
struct BatchResult {
    /// The keys that existed, each with whether it has its saved values.
    existing: Vec<(String, bool)>,
    loaded: LoadResult,
}

/// Decodes the values of `--prefix`.
pub(super) fn parse(args: &BackupRestoreArgs) -> Result<Vec<Bytes>, CliError> {
    args.prefix.iter().map(|prefix| key_from(prefix, false)).collect()
}

/// Finds the live keyspace by its name, so it can be a new one with other options.
pub(super) async fn find_target<'a>(
    context: &Context,
    client: &Client,
    args: &BackupRestoreArgs,
    manifest: &'a Manifest,
) -> Result<PrefixTarget<'a>, CliError> {
    let Ok([(entry, name)]) = <[_; 1]>::try_from(plan::select_keyspaces(manifest, args)?) else {
        let failure = CliError::usage("--prefix needs exactly one keyspace", "nothing was changed");
        return Err(failure.remedy("name it with --keyspace or --as"));
    };

    let what = format!("cannot restore a prefix into keyspace '{name}'");
    let options = match client.admin().show_keyspace(&name).await {
        Err(error) if matches!(error.request_error(), Some(RequestError::UnknownKeyspace { .. })) => {
            return Err(CliError::client(what, &error).remedy("create it, or restore all of it without --prefix"));
        }
        found => found.or_fail(what.clone())?.options,
    };
    // The values must mean the same. The keys of any ordered mode fit any other.
    let fits = match &entry.settings.conflicts {
        Some(conflicts) if entry.is_leaderless() => !options.mode.is_ordered() && conflicts == options.conflicts.name(),
        _ => options.mode.is_ordered(),
    };
    if !fits {
        let why = "only one of it and its backup is leaderless, or they differ in `conflicts`; nothing was changed";
        return Err(CliError::usage(what, why).remedy("restore beside it with --as, then use `export` and `import`"));
    }

    let level = if options.mode.is_strict() { Level::Linearizable } else { Level::Session };
    Ok(PrefixTarget { entry, keyspace: client.keyspace(&name).at(level).within(page_deadline(context)), options })
}

/// Restores the prefixes to which `input` was merged. Sets `has_begun` before the first write.
pub(super) async fn run(
    context: &Context,
    args: &BackupRestoreArgs,
    input: &RestoreInput,
    has_begun: &Cell<bool>,
) -> CommandResult {
    let client = context.client().await?;
    let target = find_target(context, &client, args, &input.manifest).await?;
    let name = target.keyspace.name();
    target.check_prefixes(parse(args)?, input).await?;
    let keys = number_of(target.entry.keys, "key");
    let prefixes = args.prefix.join("' or '");
    show_plan(format!(
        "write the absent ones of {keys} with the prefix '{prefixes}' to keyspace '{name}'; existing keys stay"
    ));
    if !args.dry_run && !target.options.mode.is_ordered() && target.options.conflicts == Conflicts::LastWriterWins {
        let question =
            "With last_writer_wins, the restore can replace concurrent writes. Have those of these keys stopped?";
        confirm(args.yes, question).await?;
    }

    has_begun.set(!args.dry_run);
    let report = target.write_all(context, args, &client, input).await?;
    let verb = if args.dry_run { "would restore" } else { "restored" };
    let text = format!(
        "{verb} {} in '{name}'; kept {} with the saved value and {} with another one; {} had expired\n",
        number_of(report.written, "key"),
        count(report.same),
        count(report.changed),
        count(report.expired)
    );
    let result = serde_json::json!({"moment": input.moment, "name": name, "dry_run": args.dry_run, "keys": report});
    context.show(result, text)
}

impl PrefixTarget<'_> {
    /// Fails if a prefix has no saved key. A mistyped one would otherwise leave records without their index.
    async fn check_prefixes(&self, mut unused: Vec<Bytes>, input: &RestoreInput) -> Result<(), CliError> {
        let directory = input.directory.clone();
        let groups = self.entry.groups.clone();
        let unused = blocking(move || {
            let read = order::read(&directory, &groups, 0, |_, record| {
                unused.retain(|prefix| !record.key.starts_with(prefix));
                !unused.is_empty()
            });
            read.map(|()| unused)
        });
        let unused =
            unused.await.map_err(|why| CliError::file("cannot read the keys, and nothing was changed", why))?;
        let Some(prefix) = unused.first().map(|prefix| show_key(prefix)) else { return Ok(()) };

        let what = format!("keyspace '{}' has no key with the prefix '{prefix}' at {}", self.entry.name, input.moment);
        let failure = CliError::new(Exit::Failed, "NO_KEYS", what, "nothing was changed");
        Err(failure.remedy("check the prefix, and give --at a time before the delete"))
    }

    /// Stops at the first key that cannot be written.
    async fn write_all(
        &self,
        context: &Context,
        args: &BackupRestoreArgs,
        client: &Client,
        input: &RestoreInput,
    ) -> Result<PrefixReport, CliError> {
        // Either clock can be ahead, and writing an expired value is harmless.
        let now_ms = retry(|| client.time_ms()).await.or_fail("cannot read the time of the cluster")?;
        let expired_ms = now_ms.min(SystemClock.now().wall_ms);

        let records_max = BatchSender::records_for(&self.options);
        let (mut sender, mut batches) = BatchSender::new(records_max, LoadedValues::of(&self.options));
        let directory = input.directory.clone();
        let groups = self.entry.groups.clone();
        let reading = blocking(move || {
            let mut expired = 0;
            let read = order::read(&directory, &groups, 0, |line, record| {
                expired += u64::from(record.has_expired(expired_ms));
                record.has_expired(expired_ms) || sender.send(NumberedRecord { line, record })
            });
            if read.is_err() {
                // The open batch may hold only some siblings of its last key.
                sender.abandon();
            }
            read.map(|()| expired)
        });

        // No further batch starts after an error, but those in flight count.
        let failure = OnceCell::new();
        let mut report = PrefixReport::default();
        let writing = async {
            let progress = ProgressDisplay::start("restore the prefix", Some(self.entry.keys));
            let batches = stream::poll_fn(move |waker| batches.poll_recv(waker));
            let batches = batches.take_while(|_| std::future::ready(failure.get().is_none()));
            let mut results = batches.map(|batch| self.write(batch, args.dry_run)).buffered(args.parallel as usize);
            while let Some(result) = results.next().await {
                let added = result.and_then(|batch| {
                    progress.add(batch.existing.len() as u64 + batch.loaded.written);
                    progress.hidden(|| report.add(batch, context.global.verbose > 0))
                });
                if let Err(error) = added {
                    failure.get_or_init(|| error);
                }
            }
            progress.finish();
        };
        let (read, ()) = tokio::join!(reading, writing);

        let written = number_of(report.written, "key");
        let what = format!("the prefix is only partly restored, with {written} in '{}'", self.keyspace.name());
        if let Some(error) = failure.get() {
            return Err(CliError::client(what, error).remedy(super::remedy_after(error)));
        }
        Ok(PrefixReport { expired: read.map_err(|why| CliError::file(what, why))?, ..report })
    }

    /// Reads the keys of a batch, and writes the absent ones.
    async fn write(&self, batch: Vec<NumberedRecord>, is_dry_run: bool) -> Result<BatchResult, Error> {
        let by_key = Vec::from_iter(batch.chunk_by(|one, next| one.record.key == next.record.key));
        let options = &self.options;
        let read_all = || async {
            let mut read = self.keyspace.batch_get(by_key.iter().map(|records| &records[0].record.key)).allow_torn();
            if !options.mode.is_ordered() {
                read = read.quorum(options.overlapping_read_quorum());
            }
            read.siblings().await?.items.into_iter().collect::<Result<Vec<_>, _>>().map_err(Error::Request)
        };

        let mut result = BatchResult::default();
        let mut absent_keys = Vec::new();
        for (records, found) in by_key.iter().zip(retry(read_all).await?) {
            if found.values.is_empty() {
                absent_keys.push(*records);
            } else {
                result.existing.push((show_key(&records[0].record.key), are_stored(records, &found.values)));
            }
        }
        if is_dry_run {
            result.loaded.written = absent_keys.iter().map(|records| records.len() as u64).sum();
            return Ok(result);
        }
        Ok(BatchResult { loaded: absent::write(&self.keyspace, options, &absent_keys).await, ..result })
    }
}

impl PrefixReport {
    /// Counts a batch, and names its existing keys: all, or the first of each kind. Returns its first error.
    fn add(&mut self, batch: BatchResult, names_all: bool) -> Result<(), Error> {
        for (key, is_same) in batch.existing {
            let (counter, value) = if is_same { (&mut self.same, "the saved") } else { (&mut self.changed, "another") };
            *counter += 1;
            if names_all || *counter <= LISTED_MAX as u64 {
                note(format!("'{key}' exists with {value} value, and stays"));
            } else if *counter == LISTED_MAX as u64 + 1 {
                note(format!("further keys exist with {value} value; -v names all"));
            }
            if !is_same && self.changed_keys.len() < LISTED_MAX {
                self.changed_keys.push(key);
            }
        }

        // A client has written the kept ones between the read and the put.
        self.changed += batch.loaded.kept;
        self.written += batch.loaded.written;
        batch.loaded.refused.into_iter().next().map_or(Ok(()), |refused| Err(refused.error))
    }
}
