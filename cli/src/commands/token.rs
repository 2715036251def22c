//! `fulcrum token`: creates, lists, changes and revokes tokens.

use crate::args::{SecretKind, TokenCommand, TokenCreateArgs};
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::{Table, span, visible, words};
use fulcrum_api::secret::{INTERNAL, ROOT, Secret, id_or_name};
use fulcrum_client::{Admin, Error, Grant, RequestError, TokenInfo};
use fulcrum_os::{Clock, SystemClock};
use serde_json::json;
use std::time::Duration;

/// The command that lists the tokens, for remedies.
const LIST: &str = "fulcrum token list";

/// Runs a `fulcrum token` subcommand.
pub(crate) async fn run(context: &Context, command: &TokenCommand) -> CommandResult {
    match command {
        TokenCommand::Create(args) => create(context, args).await,
        TokenCommand::List => list(context).await,
        TokenCommand::Rights { token, rights } => change(context, token, rights).await,
        TokenCommand::Revoke { token } => revoke(context, token).await,
        TokenCommand::Generate { what } => generate(context, *what),
    }
}

async fn create(context: &Context, args: &TokenCreateArgs) -> CommandResult {
    let admin = context.admin().await?;
    let token = with_warning(&admin, admin.create_token(&args.name, &args.rights, args.expires)).await;
    let token = token.map_err(|error| creation_error(&args.name, &error))?;

    if !context.json() {
        note("save this token now: it is not stored and cannot be shown again");
    }
    let mut document = json!(token.info);
    document["text"] = json!(token.text);
    context.show(document, token.text + "\n")
}

/// Makes a change of the tokens, and warns if a client can evade it by sending no token.
async fn with_warning<T>(admin: &Admin, change: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    // The status comes first, because the change can revoke the caller's own token. It must not prevent the change.
    let (status, changed) = tokio::join!(biased; admin.status(None), change);
    let routers = status.map(|status| status.routers).unwrap_or_default();
    if changed.is_ok() && routers.iter().any(|router| router.are_tokens_optional && router.silent_ms.is_none()) {
        note("warning: calls without a token still have all rights; set auth.required (see docs/guides/security.md)");
    }
    changed
}

/// Builds the error for a failed token creation. If the response was lost, the new token's secret is lost too, and
/// repeating the command cannot recover it.
fn creation_error(name: &str, error: &Error) -> CliError {
    let failure = CliError::client(format!("cannot create token '{name}'"), error);
    match failure.exit {
        Exit::Unknown => failure.remedy(format!(
            "run `{LIST}`; if the token exists, revoke it, because its secret cannot be shown again; then create another"
        )),
        _ => failure,
    }
}

async fn list(context: &Context) -> CommandResult {
    let admin = context.admin().await?;
    let tokens = admin.list_tokens().await.or_fail("cannot list tokens")?;

    let mut table = Table::new(&["id", "name", "rights", "expires"]);
    let now_ms = SystemClock.now().wall_ms;
    for token in &tokens {
        table.row([token.id.clone(), visible(token.name.as_bytes()), words(&token.rights), expiry(token, now_ms)]);
    }

    let no_tokens = "no tokens; create one with `fulcrum token create NAME --right KEYSPACE:RIGHT`\n";
    context.show(tokens, if table.is_empty() { no_tokens.to_owned() } else { table.render(context.paint) })
}

async fn change(context: &Context, token: &str, rights: &[Grant]) -> CommandResult {
    let token = without_secret(token)?;
    let admin = context.admin().await?;
    let changed = with_warning(&admin, admin.set_token_rights(token, rights))
        .await
        .map_err(|error| change_error(&format!("change the rights of token '{token}'"), &error))?;
    context.show(&changed, format!("token '{}' now has these rights: {}\n", changed.name, words(&changed.rights)))
}

async fn revoke(context: &Context, token: &str) -> CommandResult {
    let token = without_secret(token)?;
    let admin = context.admin().await?;
    let id = with_warning(&admin, admin.revoke_token(token))
        .await
        .map_err(|error| change_error(&format!("revoke token '{token}'"), &error))?;
    context.show(json!({"id": id, "revoked": true}), format!("revoked token {id}\n"))
}

/// Replaces a whole token by its id. A router of release 0.2.0 would not find the token, and would log its secret.
fn without_secret(token: &str) -> Result<&str, CliError> {
    id_or_name(token).map_err(|why| CliError::usage("cannot change this token", why))
}

/// Builds the error for a failed revocation or change of rights. The list of tokens does not show whether enough nodes
/// have stored the change, but a repeated command does.
fn change_error(action: &str, error: &Error) -> CliError {
    if matches!(error, Error::Request(RequestError::Unfinished { .. })) {
        let remedy = "start the missing nodes (see `fulcrum status`), then repeat the command to check";
        return CliError::client(format!("cannot durably {action}"), error).remedy(remedy);
    }

    let failure = CliError::client(format!("cannot {action}"), error);
    match failure.exit {
        Exit::Unknown => failure.remedy("repeat the command"),
        _ => failure,
    }
}

/// Generates a secret for the settings of the services. It needs no cluster.
fn generate(context: &Context, what: SecretKind) -> CommandResult {
    let id = match what {
        SecretKind::Root => ROOT,
        SecretKind::Internal => INTERNAL,
    };
    let secret = random_secret()?;

    let text = secret.to_text(id);
    let hash = hash_text(&secret);
    if what == SecretKind::Root && !context.json() {
        note(format!("services need only the hash of this token: {hash}"));
    }
    context.show(json!({"text": text, "hash": hash}), format!("{text}\n"))
}

pub(super) fn random_secret() -> Result<Secret, CliError> {
    Secret::random().ok_or_else(|| {
        let why = "the operating system returned no random numbers";
        CliError::new(Exit::Failed, "RANDOM", "cannot generate a secret", why)
    })
}

/// Returns the hash of a secret in the form that `auth.root_token_file` accepts.
pub(super) fn hash_text(secret: &Secret) -> String {
    format!("sha256:{}", secret.hash().to_hex())
}

fn expiry(token: &TokenInfo, now_ms: u64) -> String {
    match token.expires_ms {
        None => "never".to_owned(),
        Some(expires_ms) if expires_ms <= now_ms => "expired".to_owned(),
        Some(expires_ms) => format!("in {}", span(Duration::from_millis(expires_ms - now_ms))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_with_a_lost_secret_must_be_revoked() {
        let lost = Error::Request(RequestError::Unknown { reason: "lost".into() });
        let failure = creation_error("ci", &lost);
        assert_eq!(failure.exit, Exit::Unknown);
        assert!(failure.remedy.unwrap().contains("revoke it"));
    }
}
