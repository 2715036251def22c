//! Decides and records how far a release is closed.
//!
//! `helm template` and kustomize cannot see the cluster, so the same manifests must close a new cluster and keep an
//! open one serving. Pods therefore take the variables that differ from a Secret, and cannot start before it exists:
//!
//! - Without a choice, pods read `RELEASE-setup-stage`, which has the recorded stage.
//! - With a choice, pods read `RELEASE-setup-stage-STAGE`. The new name restarts them. That Secret is missing if the
//!   choice skips a stage, so the rollout stops before it cuts off the running pods.

use super::api::{Api, Secret};
use super::{etcd, failure};
use crate::args::{KubernetesStageArgs, Stage};
use crate::exit::CliError;
use clap::ValueEnum;
use std::collections::BTreeMap;
use std::time::Duration;

const RECORD: &str = "setup-stage";
const STAGE: &str = "STAGE";
/// A tool can create the claims of a new installation this long before its service account.
const APPLIED_WITHIN: Duration = Duration::from_secs(10);

/// The state in which this pod finds the release.
#[derive(Clone, Copy, Debug)]
enum Installation {
    New,
    /// It has volumes from before, but no recorded stage.
    Open,
    At(Stage),
}

impl Installation {
    /// Returns the stage to enter. The error is the stage that the choice skips.
    fn next(self, choice: Option<Stage>) -> Result<Stage, Stage> {
        match (self, choice) {
            (Self::New, _) => Ok(choice.unwrap_or(Stage::Closed)),
            (Self::Open, None | Some(Stage::Accept)) => Ok(Stage::Accept),
            (Self::Open, Some(_)) => Err(Stage::Accept),
            (Self::At(current), Some(choice)) if opposite(current) == Some(choice) => Err(Stage::Connect),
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
    let stage = installation(api, args).await?.next(args.stage).map_err(|skipped| {
        failure("cannot enter the chosen stage", format!("it skips the stage {skipped}; the stage was not changed"))
            .remedy(format!(
                "choose {skipped} first, or delete the Secret {} if its volumes are gone",
                api.name(RECORD)
            ))
    })?;

    let mut variables: BTreeMap<String, BTreeMap<String, String>> = serde_json::from_str(&args.variables)
        .map_err(|error| CliError::usage("cannot read the variables of the stages", error))?;
    let mut data = variables.remove(&stage.to_string()).unwrap_or_default();
    data.insert(STAGE.to_owned(), stage.to_string());
    let secret = Secret { data, ..Secret::default() };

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

async fn installation(api: &Api, args: &KubernetesStageArgs) -> Result<Installation, CliError> {
    if let Some(record) = api.secret(RECORD).await? {
        let stage = Stage::from_str(record.data.get(STAGE).map_or("", String::as_str), false);
        return stage.map(Installation::At).map_err(|why| failure(format!("cannot read {}", api.name(RECORD)), why));
    }

    // A new installation has claims too, by now. An open release has no such account, so only its claims are older.
    let account = api.created("serviceaccounts", &api.name("setup")).await?;
    let account = account.ok_or_else(|| failure("cannot decide the stage", "this pod's service account is gone"))?;
    for claim in &args.claims {
        if api.created("persistentvolumeclaims", claim).await?.is_some_and(|time| time + APPLIED_WITHIN < account) {
            return Ok(Installation::Open);
        }
    }
    Ok(Installation::New)
}

#[cfg(test)]
mod tests {
    use super::Installation::{At, New, Open};
    use crate::args::Stage::{Accept, Closed, Connect};

    #[test]
    fn without_a_choice_a_new_release_is_closed_and_others_keep_serving() {
        let stages = [New, Open, At(Accept), At(Connect), At(Closed)].map(|installation| installation.next(None));
        assert_eq!(stages, [Closed, Accept, Accept, Connect, Closed].map(Ok));
    }

    #[test]
    fn only_a_new_release_can_skip_a_stage() {
        let choices = [Some(Accept), Some(Connect), Some(Closed)];
        for (installation, expected) in [
            (New, [Ok(Accept), Ok(Connect), Ok(Closed)]),
            (Open, [Ok(Accept), Err(Accept), Err(Accept)]),
            (At(Accept), [Ok(Accept), Ok(Connect), Err(Connect)]),
            (At(Connect), [Ok(Accept), Ok(Connect), Ok(Closed)]),
            (At(Closed), [Err(Connect), Ok(Connect), Ok(Closed)]),
        ] {
            assert_eq!(choices.map(|choice| installation.next(choice)), expected, "{installation:?}");
        }
    }
}
