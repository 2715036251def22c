//! `fulcrum setup kubernetes`: maintains the Secrets of a release, from the pod `RELEASE-setup` of the Helm chart.
//!
//! | Secret | contents |
//! | --- | --- |
//! | `RELEASE-setup-authorities` | the certificates and keys of both authorities. No pod mounts it |
//! | `RELEASE-setup-service` | the certificate of shard-nodes, routers and coordinators |
//! | `RELEASE-setup-etcd` | the certificate of etcd's members and of their clients |
//! | `RELEASE-client` | the certificate of applications |
//! | `RELEASE-setup-stage`, `RELEASE-setup-stage-STAGE` | the environment variables of a [stage] |
//!
//! The Secrets are no part of the manifests, so they survive upgrades, rollbacks and an uninstall.

mod api;
mod certificates;
mod etcd;
mod stage;

use crate::args::KubernetesCommand;
use crate::context::{CommandResult, Context};
use crate::exit::{CliError, Exit};
use api::Api;
use serde_json::json;

/// Runs a `fulcrum setup kubernetes` subcommand.
pub(super) async fn run(context: &Context, command: &KubernetesCommand) -> CommandResult {
    match command {
        KubernetesCommand::Renew(args) => {
            let written = certificates::renew(&Api::of_pod(&args.release.name)?, args).await?;
            let text: String = written.iter().map(|name| format!("wrote a new certificate to {name}\n")).collect();
            context.show(json!({"secrets": written}), text)
        }
        KubernetesCommand::Stage(args) => {
            let stage = stage::enter(&Api::of_pod(&args.release.name)?, args).await?;
            context.show(json!({"stage": stage}), format!("the stage is {stage}\n"))
        }
    }
}

fn failure(what: impl Into<String>, why: impl ToString) -> CliError {
    CliError::new(Exit::Failed, "KUBERNETES", what, why)
}
