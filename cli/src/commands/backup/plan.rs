//! Decides what `fulcrum backup restore` does to each keyspace. Making the plan changes nothing.
//!
//! | the target keyspace | action |
//! | --- | --- |
//! | does not exist | create it with the saved options |
//! | is empty | fill it |
//! | holds an unfinished restore of this backup | continue after the stored position |
//! | holds such a restore, but was emptied since | as `--absent-keys` says: fill it, or continue |
//! | has other data | overwrite it, but only with `--over-existing` and a confirmation |

use super::page_deadline;
use super::progress::{Progress, ProgressStore};
use crate::args::{AbsentKeys, BackupRestoreArgs};
use crate::backup::Manifest;
use crate::backup::manifest::KeyspaceEntry;
use crate::commands::keyspace::scale::final_groups;
use crate::commands::keyspace::{check_nodes_for, options_of};
use crate::context::{Context, confirm, note, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::loader::LoadedValues;
use crate::outage::retry;
use crate::render::{count, number_of};
use fulcrum_client::{Admin, Client, Error, Keyspace, KeyspaceSpec, Range, Session};
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::keyspace::ZoneList;
use fulcrum_types::{Level, RequestError};
use futures::TryStreamExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The quota of a keyspace that the restore has created, until its data is complete. The saved quota could reject the
/// data, because nodes count more than keys and values. This value also tells a continued restore to set that quota.
const QUOTA_DURING_RESTORE: u64 = 999_000_000_000_000;

/// What the restore does to a keyspace.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// The keyspace does not exist.
    Create,
    /// The keyspace exists and is empty.
    Fill,
    /// The keyspace has data.
    Overwrite,
    /// The keyspace has an unfinished restore of the same backup.
    Continue(Progress),
}

/// A keyspace that the restore writes to.
pub(super) struct Target<'a> {
    pub(super) entry: &'a KeyspaceEntry,
    pub(super) keyspace: Keyspace,
    pub(super) options: KeyspaceOptions,
    pub(super) progress: ProgressStore,
    pub(super) action: Action,
}

/// Examines the keyspaces that the arguments select. Fails if one is unsuitable, or must not be overwritten.
pub(super) async fn make<'a>(
    context: &Context,
    client: &Client,
    args: &BackupRestoreArgs,
    manifest: &'a Manifest,
) -> Result<Vec<Target<'a>>, CliError> {
    let mut targets = Vec::new();
    for (entry, name) in select_keyspaces(manifest, args)? {
        let existing = existing_options(&client.admin(), args, entry, &name).await?;
        let exists = existing.is_some();
        let options = match existing {
            Some(options) => options,
            None => new_options(&client.admin(), args, entry, &name).await?,
        };

        // The comparison must see all restored writes, whatever the keyspace's default level is.
        let level = if options.mode.is_strict() { Level::Linearizable } else { Level::Session };
        let keyspace = client.keyspace(&name).in_session(&Session::new()).at(level).within(page_deadline(context));
        let progress = ProgressStore::new(keyspace.clone(), LoadedValues::of(&options), manifest, entry);

        let action = if exists { action_for_existing(args, &keyspace, &progress).await? } else { Action::Create };
        let target = Target { entry, keyspace, options, progress, action };
        target.check_consent(args, manifest)?;
        targets.push(target);
    }
    Ok(targets)
}

/// Asks before the restore overwrites a keyspace, unless a plan that is already `confirmed` overwrites it too.
pub(super) async fn confirm_overwrites(
    yes: bool,
    plan: &[Target<'_>],
    confirmed: &[Target<'_>],
) -> Result<(), CliError> {
    for (position, target) in plan.iter().enumerate() {
        if target.overwrites() && !confirmed.get(position).is_some_and(Target::overwrites) {
            confirm(yes, &format!("Overwrite the data of '{}'?", target.keyspace.name())).await?;
        }
    }
    Ok(())
}

impl Target<'_> {
    fn overwrites(&self) -> bool {
        matches!(self.action, Action::Overwrite)
    }

    pub(super) fn is_continued(&self) -> bool {
        matches!(self.action, Action::Continue(_))
    }

    /// Prints this step of the plan, and returns it as JSON.
    pub(super) fn show(&self, args: &BackupRestoreArgs) -> Value {
        let name = self.keyspace.name();
        let saved = format!("{} of '{}' in the backup", number_of(self.entry.keys, "key"), self.entry.name);
        let (action, rest) = match self.action {
            Action::Create => ("create", format!("keyspace '{name}' with {saved}")),
            Action::Fill => ("fill", format!("the empty keyspace '{name}' with {saved}")),
            Action::Overwrite => ("overwrite", format!("data in keyspace '{name}' with {saved}; other keys stay")),
            Action::Continue(Progress { position, .. }) => {
                ("continue", format!("keyspace '{name}' after {} of {saved}; newer writes stay", count(position)))
            }
        };

        show_plan(format!("{action} {rest}"));
        warn_of_other_options(args, self.entry, name, &self.options);
        json!({"name": name, "from": self.entry.name, "action": action, "keys": self.entry.keys})
    }

    /// Creates the keyspace, if the plan says so.
    pub(super) async fn create(&self, admin: &Admin, args: &BackupRestoreArgs) -> Result<(), CliError> {
        let Action::Create = self.action else { return Ok(()) };
        let name = self.keyspace.name();
        let mut spec = with_postponed_quota(spec_of(self.entry, args));
        if let Some(zone) = self.entry.settings.primary_zone.clone().filter(|zone| !zone.is_empty()) {
            spec.primary_zone = known_zone(admin, name, zone, &self.options.zones).await?;
        }
        admin.create_keyspace(name, spec).await.map(drop).or_fail(format!("cannot create keyspace '{name}'"))
    }

    /// Sets the quota that [`Self::create`] has postponed, in this command or in an interrupted one.
    pub(super) async fn set_quota(&self, admin: &Admin) -> Result<(), Error> {
        let was_postponed = matches!(self.action, Action::Create) || self.options.max_bytes == QUOTA_DURING_RESTORE;
        if let (true, max_bytes @ Some(_)) = (was_postponed, self.entry.settings.max_bytes) {
            let spec = KeyspaceSpec { max_bytes, ..KeyspaceSpec::default() };
            retry(|| admin.alter_keyspace(self.keyspace.name(), spec.clone())).await?;
        }
        Ok(())
    }

    /// Data is overwritten only with `--over-existing`, and only if the command names its keyspace. The name may be
    /// omitted if the backup has only one keyspace.
    fn check_consent(&self, args: &BackupRestoreArgs, manifest: &Manifest) -> Result<(), CliError> {
        let is_named = !selects_all(args) || manifest.keyspaces.len() == 1;
        if !self.overwrites() || (args.over_existing && is_named) {
            return Ok(());
        }

        let name = self.keyspace.name();
        let saved = &self.entry.name;
        let only = if name == saved { format!("--keyspace {name}") } else { format!("--as {saved}={name}") };
        let what = format!("keyspace '{name}' has data");
        let failure =
            CliError::new(Exit::Failed, "NOT_EMPTY", what, "the restore would overwrite it; nothing was changed");
        Err(failure.remedy(format!(
            "restore beside it with `--as {saved}=NEW`, or overwrite its newer values with `{only} --over-existing`, \
             which applies to every keyspace that you name; `{only} --prefix PREFIX` writes only absent keys"
        )))
    }
}

/// The saved options, with those of the arguments. A new list of zones displaces a primary zone that it lacks.
fn spec_of(entry: &KeyspaceEntry, args: &BackupRestoreArgs) -> KeyspaceSpec {
    let mut spec = entry.spec(args.groups, args.replication_factor);
    if let Some(zones) = &args.zones {
        spec.zones = Some(zones.to_string());
        spec.primary_zone.take_if(|zone| !zones.allows(Some(zone)));
    }
    spec
}

/// Returns the options of a keyspace that the restore creates. Fails if the cluster lacks its zones: they can be a
/// legal requirement, so only the user may choose others.
async fn new_options(
    admin: &Admin,
    args: &BackupRestoreArgs,
    entry: &KeyspaceEntry,
    name: &str,
) -> Result<KeyspaceOptions, CliError> {
    let invalid = |error| CliError::usage(format!("invalid options for keyspace '{name}'"), error);
    let options = spec_of(entry, args).resolve().map_err(invalid)?;
    if options.zones.is_any() {
        return Ok(options);
    }

    let status = admin.status(None).await.or_fail("cannot list the zones of the cluster")?;
    let refusal = |why: String| {
        CliError::usage(format!("cannot restore keyspace '{name}' into the zones {}", options.zones), why)
            .remedy(format!("choose its zones with `--keyspace {} --zones ZONES`; '' means all zones", entry.name))
    };
    check_nodes_for(&KeyspaceOptions { primary_zone: None, ..options.clone() }, None, &status)
        .map_err(|error| refusal(error.to_string()))?;

    // The nodes of a lost region stay registered, but a new group needs a majority of its replicas.
    let up =
        status.nodes.iter().filter(|node| node.reachable && options.zones.allows(Some(node.zone.as_str()))).count();
    let needed = options.replication_factor as usize / 2 + 1;
    if up < needed {
        let why = format!("too few nodes are up there ({up}, but a new group needs {needed}); nothing was changed");
        return Err(refusal(why));
    }
    Ok(options)
}

fn with_postponed_quota(saved: KeyspaceSpec) -> KeyspaceSpec {
    KeyspaceSpec { max_bytes: saved.max_bytes.filter(|quota| *quota > 0).map(|_| QUOTA_DURING_RESTORE), ..saved }
}

/// Returns the action for a keyspace that exists.
async fn action_for_existing(
    args: &BackupRestoreArgs,
    keyspace: &Keyspace,
    store: &ProgressStore,
) -> Result<Action, CliError> {
    let name = keyspace.name();
    let examine = || async {
        let mut rows = std::pin::pin!(keyspace.scan(Range::all()).allow_torn().keys_only().limit(1).rows());
        let has_data = rows.try_next().await?.is_some();
        Ok::<_, Error>((store.load().await?, has_data))
    };
    let (progress, has_data) = retry(examine).await.or_fail(format!("cannot read keyspace '{name}'"))?;

    action_for(progress, has_data, args.absent_keys).ok_or_else(|| {
        let what = format!("cannot continue the restore of keyspace '{name}'");
        let why = "all keys that it has restored were deleted or have expired; nothing was changed";
        CliError::new(Exit::Failed, "MAY_BE_DELETED", what, why)
            .remedy("start again with `--absent-keys restore`, or restore only the rest with `--absent-keys skip`")
    })
}

/// Returns `None` if the user must decide whether deleted keys return.
fn action_for(progress: Option<Progress>, has_data: bool, absent_keys: Option<AbsentKeys>) -> Option<Action> {
    match progress {
        Some(progress) if has_data || progress.position == 0 => Some(Action::Continue(progress)),
        // Deletes leave the progress behind.
        Some(progress) => match absent_keys? {
            AbsentKeys::Restore => Some(Action::Fill),
            AbsentKeys::Skip => Some(Action::Continue(progress)),
        },
        None if has_data => Some(Action::Overwrite),
        None => Some(Action::Fill),
    }
}

pub(super) fn selects_all(args: &BackupRestoreArgs) -> bool {
    args.keyspace.is_empty() && args.renamed.is_empty()
}

/// Selects the keyspaces to restore, with their new names.
pub(super) fn select_keyspaces<'a>(
    manifest: &'a Manifest,
    args: &BackupRestoreArgs,
) -> Result<Vec<(&'a KeyspaceEntry, String)>, CliError> {
    // Every name in the arguments must be in the backup.
    let saved: Vec<&str> = manifest.keyspaces.iter().map(|entry| entry.name.as_str()).collect();
    for name in args.keyspace.iter().chain(args.renamed.iter().map(|(old, _)| old)) {
        if !saved.contains(&name.as_str()) {
            let mut why = format!("the backup contains {}", saved.join(", "));
            if manifest.continuous.is_some() {
                why += "; a dropped keyspace needs --at with a time before its drop";
            }
            return Err(CliError::usage(format!("keyspace '{name}' is not in the backup"), why));
        }
    }

    // `--as` gives a keyspace at most one new name, and also selects it.
    let mut new_names = BTreeMap::new();
    for (old, new) in &args.renamed {
        if new_names.contains_key(old) {
            let why = "a keyspace can be restored under only one name";
            return Err(CliError::usage(format!("keyspace '{old}' is renamed twice"), why));
        }
        new_names.insert(old, new);
    }

    // Two saved keyspaces must not end up in the same target.
    let mut chosen: Vec<(&KeyspaceEntry, String)> = Vec::new();
    for entry in &manifest.keyspaces {
        let name = match new_names.get(&entry.name) {
            Some(&new) => new,
            None if selects_all(args) || args.keyspace.contains(&entry.name) => &entry.name,
            None => continue,
        };
        if chosen.iter().any(|(_, earlier)| earlier == name) {
            let why = "each keyspace needs a different name; choose one with --as";
            return Err(CliError::usage(format!("two keyspaces would be restored as '{name}'"), why));
        }
        chosen.push((entry, name.clone()));
    }
    Ok(chosen)
}

/// Returns the options of the keyspace if it exists. Fails if they do not suit the backup.
async fn existing_options(
    admin: &Admin,
    args: &BackupRestoreArgs,
    entry: &KeyspaceEntry,
    name: &str,
) -> Result<Option<KeyspaceOptions>, CliError> {
    let found = match admin.show_keyspace(name).await {
        Err(error) if matches!(error.request_error(), Some(RequestError::UnknownKeyspace { .. })) => return Ok(None),
        found => found.or_fail(format!("cannot read the options of keyspace '{name}'"))?,
    };
    let options = KeyspaceOptions { groups: final_groups(&found), ..found.options };
    check_compatible(args, entry, name, &options)?;
    Ok(Some(options))
}

/// Names the options in which an existing keyspace differs from its backup. The restore does not change them.
fn warn_of_other_options(args: &BackupRestoreArgs, entry: &KeyspaceEntry, name: &str, found: &KeyspaceOptions) {
    let Ok(saved) = spec_of(entry, args).resolve() else { return };
    // Both have the same mode, and therefore the same list of options. The number of groups follows the data.
    for ((option, kept), (_, saved)) in options_of(found).into_iter().zip(options_of(&saved)) {
        let is_postponed = option == "max_bytes" && found.max_bytes == QUOTA_DURING_RESTORE;
        if kept != saved && option != "groups" && !is_postponed {
            note(format!("warning: the existing keyspace '{name}' keeps {option} {kept}; the backup has {saved}"));
        }
    }
}

/// Returns the primary zone of a saved keyspace, unless it is outside `zones` or no node is in it. The backup may be
/// needed because that zone was lost.
async fn known_zone(admin: &Admin, name: &str, zone: String, zones: &ZoneList) -> Result<Option<String>, CliError> {
    if !zones.allows(Some(&zone)) {
        note(format!("warning: --zones lacks '{zone}', so keyspace '{name}' is restored without a primary_zone"));
        return Ok(None);
    }
    let status = admin.status(None).await.or_fail("cannot list the zones of the cluster")?;
    if status.nodes.iter().any(|node| node.zone == zone) {
        return Ok(Some(zone));
    }
    note(format!("warning: no node is in zone '{zone}', so keyspace '{name}' is restored without a primary_zone"));
    Ok(None)
}

/// Fails if the backup cannot be restored into an existing keyspace. The keyspace must have the replication mode
/// recorded in the backup, because the backup's guarantees depend on the mode.
fn check_compatible(
    args: &BackupRestoreArgs,
    entry: &KeyspaceEntry,
    name: &str,
    existing: &KeyspaceOptions,
) -> Result<(), CliError> {
    const RENAME: &str = "restore under another name with --as";
    let refusal = |why: String| CliError::usage(format!("cannot restore into the existing keyspace '{name}'"), why);

    if existing.mode.name() != entry.settings.mode() {
        let why = format!("its mode is {}, but the mode in the backup is {}", existing.mode, entry.settings.mode());
        return Err(refusal(why).remedy(RENAME));
    }
    if let Some(saved) = &entry.settings.conflicts
        && saved != existing.conflicts.name()
    {
        let why = format!("its option `conflicts` is {}, but in the backup it is {saved}", existing.conflicts);
        return Err(refusal(why).remedy(RENAME));
    }

    // These flags cannot change an existing keyspace. Its groups can have split during an interrupted restore.
    if args.groups.is_some_and(|wanted| wanted > existing.groups) {
        let why = format!("it has {}", number_of(existing.groups.into(), "group"));
        return Err(refusal(why).remedy(format!("omit --groups, or {RENAME}")));
    }
    if args.replication_factor.is_some_and(|wanted| wanted != existing.replication_factor) {
        let why = format!("it has {}", number_of(existing.replication_factor.into(), "replica"));
        return Err(refusal(why).remedy(format!("omit --replication-factor, or {RENAME}")));
    }
    if args.zones.as_ref().is_some_and(|wanted| *wanted != existing.zones) {
        return Err(refusal("it has other zones".to_owned()).remedy(format!("omit --zones, or {RENAME}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_quota_is_postponed() {
        let created = |max_bytes| with_postponed_quota(KeyspaceSpec { max_bytes, ..KeyspaceSpec::default() }).max_bytes;
        assert_eq!([None, Some(1 << 40)].map(created), [None, Some(QUOTA_DURING_RESTORE)]);
    }

    #[test]
    fn a_keyspace_that_was_emptied_starts_again_only_on_request() {
        let progress = Some(Progress { start: 1, position: 5, in_flight: 0 });
        assert!(action_for(progress, false, None).is_none());
        assert!(matches!(action_for(progress, false, Some(AbsentKeys::Restore)), Some(Action::Fill)));
        assert!(matches!(action_for(progress, false, Some(AbsentKeys::Skip)), Some(Action::Continue(_))));
        assert!(matches!(action_for(progress, true, None), Some(Action::Continue(_))));
    }
}
