//! Decides and records how far a release is closed.
//!
//! `helm template` and kustomize cannot see the cluster, so the same manifests must close a new cluster and keep an
//! open one serving. Pods therefore take the variables that differ from a Secret, and cannot start before it exists:
//!
//! - Without a choice, pods read `RELEASE-setup-stage`, which has the recorded stage.
//! - With a choice, pods read `RELEASE-setup-stage-STAGE`. The new name restarts them. That Secret is missing if the
//!   choice skips a stage, so the rollout stops before it cuts off the running pods.

use super::api::{Api, Object, Secret};
use super::{etcd, failure};
use crate::args::{KubernetesStageArgs, Stage};
use crate::exit::CliError;
use clap::ValueEnum;
use std::collections::BTreeMap;
use std::time::Duration;

const RECORD: &str = "setup-stage";
const STAGE: &str = "STAGE";
/// A tool can create the objects of a new installation this long before its service account.
const APPLIED_WITHIN: Duration = Duration::from_secs(10);

/// The state in which this pod finds the release.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Installation {
    New,
    /// Its shard-nodes ran before this pod existed, and no stage is recorded.
    Open,
    /// Only its volumes are from before. They are empty, or have the data of an open release.
    OldVolumes,
    At(Stage),
}

impl Installation {
    /// An open release has no account for this pod, so its objects are older than that. The order of a new
    /// installation's objects is up to the tool, but its shard-nodes cannot start before a stage is recorded.
    fn without_record(account: &Object, claims: &[Object], shard_nodes: Option<&Object>) -> Self {
        let is_old = |object: &Object| object.created + APPLIED_WITHIN < account.created;
        let is_running = shard_nodes.is_some_and(|nodes| nodes.has_ready_pods && nodes.created < account.created);
        let has_old_volumes = claims.iter().any(is_old);
        let is_upgraded = shard_nodes.is_some_and(|nodes| nodes.was_changed && is_old(nodes));
        if is_running || (has_old_volumes && is_upgraded) {
            return Self::Open;
        }
        if has_old_volumes { Self::OldVolumes } else { Self::New }
    }

    /// Returns the stage to enter, or what the operator must choose instead.
    fn next(self, choice: Option<Stage>) -> Result<Stage, &'static str> {
        match (self, choice) {
            (Self::New, None | Some(Stage::Closed)) => Ok(Stage::Closed),
            (Self::New, Some(_)) => Err("a new release needs no transition; choose closed or open"),
            (Self::Open, None | Some(Stage::Accept)) => Ok(Stage::Accept),
            (Self::Open, Some(_)) => Err("the choice skips the stage accept; choose that first"),
            (Self::OldVolumes, _) => {
                choice.ok_or("the volumes are older than the release; choose closed if they have no data, else accept")
            }
            (Self::At(current), Some(choice)) if opposite(current) == Some(choice) => {
                Err("the choice skips the stage connect; choose that first")
            }
            (Self::At(current), _) => Ok(choice.unwrap_or(current)),
        }
    }
}

/// The stage whose pods cannot communicate with those of `stage`.
fn opposite(stage: Stage) -> Option<Stage> {
    match stage {
        Stage::Accept => Some(Stage::Closed),
        Stage::Connect => None,
        Stage::Closed => Some(Stage::Accept),
    }
}

/// Lets the pods of the next stage start, and records that stage. It can be repeated after an interruption.
pub(super) async fn enter(api: &Api, args: &KubernetesStageArgs) -> Result<Stage, CliError> {
    let account = api.object("serviceaccounts", &api.name("setup")).await?;
    let account = account.ok_or_else(|| failure("cannot decide the stage", "this pod's service account is gone"))?;
    let mut claims = Vec::new();
    for claim in &args.claims {
        claims.extend(api.object("persistentvolumeclaims", claim).await?);
    }
    let stage = installation(api, &account, &claims).await?.next(args.stage);
    let stage = stage.map_err(|why| failure("the stage was not changed", why))?;

    let mut variables: BTreeMap<String, BTreeMap<String, String>> = serde_json::from_str(&args.variables)
        .map_err(|error| CliError::usage("cannot read the variables of the stages", error))?;
    let mut data = variables.remove(&stage.to_string()).unwrap_or_default();
    data.insert(STAGE.to_owned(), stage.to_string());
    let mut secret = Secret { data, ..Secret::default() };
    if stage != Stage::Closed {
        // These Secrets must end with the installation and its volumes. Otherwise they would open the next one.
        secret.owners = claims.into_iter().chain([account]).map(|owner| owner.reference).collect();
    }

    if let Some(opposite) = opposite(stage) {
        api.delete(&format!("{RECORD}-{opposite}")).await?;
    }
    api.write(&format!("{RECORD}-{stage}"), &secret).await?;

    // The record `connect` admits `closed`, so it may exist only while all members of etcd have encrypted peer URLs.
    if let (Some(Stage::Connect), Some(url)) = (args.stage, &args.etcd_url) {
        etcd::move_members(&api.http, url, etcd::ENCRYPTED).await?;
    }
    api.write(RECORD, &secret).await?;
    if let (Some(Stage::Accept), Some(url)) = (args.stage, &args.etcd_url) {
        etcd::move_members(&api.http, url, etcd::PLAIN).await?;
    }
    Ok(stage)
}

async fn installation(api: &Api, account: &Object, claims: &[Object]) -> Result<Installation, CliError> {
    if let Some(record) = api.secret(RECORD).await? {
        let stage = Stage::from_str(record.data.get(STAGE).map_or("", String::as_str), false);
        return stage.map(Installation::At).map_err(|why| failure(format!("cannot read {}", api.name(RECORD)), why));
    }

    let shard_nodes = api.object("statefulsets", &api.name("shard-node")).await?;
    Ok(Installation::without_record(account, claims, shard_nodes.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::Installation::{self, At, New, OldVolumes, Open};
    use super::{Duration, Object};
    use crate::args::Stage::{Accept, Closed, Connect};
    use std::time::SystemTime;

    #[test]
    fn only_shard_nodes_from_before_the_account_make_a_release_open() {
        let object = |age: u64, was_changed, has_ready_pods| {
            let created = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000 - age);
            Object { created, was_changed, has_ready_pods, reference: serde_json::Value::Null }
        };
        for (case, age, was_changed, has_ready_pods, expected) in [
            ("a new release", 0, false, false, New),
            ("its account is applied a little later", 5, false, false, New),
            ("its account is applied much later", 100, false, false, OldVolumes),
            ("an open release is upgraded at once", 5, true, true, Open),
            ("its shard-nodes are not upgraded yet", 100, false, true, Open),
            ("all its shard-nodes are down", 100, true, false, Open),
            ("a closed release has lost its record", 0, true, true, New),
        ] {
            let shard_nodes = object(age, was_changed, has_ready_pods);
            let claims = [object(age, false, false)];
            let found = Installation::without_record(&object(0, false, false), &claims, Some(&shard_nodes));
            assert_eq!(found, expected, "{case}");
        }
    }

    #[test]
    fn without_a_choice_a_new_release_is_closed_and_others_keep_serving() {
        let stages = [New, Open, At(Accept), At(Connect), At(Closed)].map(|installation| installation.next(None));
        assert_eq!(stages, [Closed, Accept, Accept, Connect, Closed].map(Ok));
        assert!(OldVolumes.next(None).is_err(), "neither stage is safe for volumes of unknown origin");
    }

    #[test]
    fn a_choice_can_neither_skip_a_stage_nor_open_a_new_release() {
        let choices = [Accept, Connect, Closed];
        for (installation, expected) in [
            (New, [None, None, Some(Closed)]),
            (Open, [Some(Accept), None, None]),
            (OldVolumes, [Some(Accept), Some(Connect), Some(Closed)]),
            (At(Accept), [Some(Accept), Some(Connect), None]),
            (At(Connect), [Some(Accept), Some(Connect), Some(Closed)]),
            (At(Closed), [None, Some(Connect), Some(Closed)]),
        ] {
            assert_eq!(choices.map(|choice| installation.next(Some(choice)).ok()), expected, "{installation:?}");
        }
    }
}
