//! `fulcrum setup`: writes everything that a cluster with TLS and tokens needs. It contacts no machine.
//!
//! | folder | contents |
//! | --- | --- |
//! | one for each machine | certificates, secrets, the settings of Fulcrum and etcd, and `install.sh` |
//! | `client` | a certificate, the root token, and the variables for the command line |
//! | `authority` | what `add` and `renew` need: the authorities' keys, the secrets, and the list of machines |
//!
//! `docs/guides/setup.md` shows the steps, and `tests/end-to-end/setup` follows them.

mod folder;
mod inventory;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod settings;
mod tls;

use super::token::{hash_text, random_secret};
use crate::args::{AUTHORITY, CLIENT, Machine, SetupArgs, SetupCommand, SetupMachinesArgs};
use crate::context::{CommandResult, Context, note};
use crate::exit::CliError;
use crate::render::shell_quote;
use folder::Folder;
use fulcrum_api::secret::{INTERNAL, ROOT};
use inventory::{ETCD_MEMBERS, Inventory};
use serde_json::json;
use tls::Authorities;

// The files that each machine receives from the folder `authority`.
const INTERNAL_SECRET: &str = "internal-secret";
const ROOT_HASH: &str = "root-hash";

/// Runs a `fulcrum setup` subcommand.
pub async fn run(context: &Context, command: &SetupCommand) -> CommandResult {
    match command {
        SetupCommand::Create(args) => create(context, args),
        SetupCommand::Add(args) => add(context, args),
        SetupCommand::Renew(args) => renew(context, args),
        #[cfg(feature = "kubernetes")]
        SetupCommand::Kubernetes(command) => kubernetes::run(context, command).await,
        #[cfg(not(feature = "kubernetes"))]
        SetupCommand::Kubernetes(_) => Err(CliError::usage("cannot use Kubernetes", "this build lacks the feature")),
    }
}

/// Writes the folders of a new cluster, with new authorities and secrets.
fn create(context: &Context, args: &SetupMachinesArgs) -> CommandResult {
    let inventory = Inventory::new(&args.machines)?;
    let root = Folder::create_new(&args.setup.dir)?;
    if inventory.zone_count() < ETCD_MEMBERS {
        note(format!("warning: with fewer than {ETCD_MEMBERS} zones, the loss of one zone can stop the cluster"));
    }

    // The services get only the hash of the root token.
    let authority = root.child(AUTHORITY);
    let authorities = Authorities::create(&authority)?;
    let root_token = random_secret()?;
    authority.write(ROOT_HASH, &hash_text(&root_token))?;
    authority.write(INTERNAL_SECRET, &random_secret()?.to_text(INTERNAL))?;

    let client = root.child(CLIENT);
    client.write("root-token", &root_token.to_text(ROOT))?;
    authorities.issue_to_client(&client, args.setup.days)?;

    write_machines(&root, &authorities, &inventory, args)?;
    report(context, &args.setup, &args.machines)
}

/// Writes the folders of further machines, with the existing authorities and secrets.
fn add(context: &Context, args: &SetupMachinesArgs) -> CommandResult {
    let root = Folder::at(&args.setup.dir);
    let authority = root.child(AUTHORITY);
    let mut inventory = Inventory::load(&authority)?;
    inventory.add(&args.machines)?;

    write_machines(&root, &Authorities::load(&authority)?, &inventory, args)?;
    report(context, &args.setup, &args.machines)
}

/// Replaces the certificates, and keeps the settings. The authorities stay, so old and new certificates work together.
fn renew(context: &Context, args: &SetupArgs) -> CommandResult {
    let root = Folder::at(&args.dir);
    let authority = root.child(AUTHORITY);
    let inventory = Inventory::load(&authority)?;
    let authorities = Authorities::load(&authority)?;

    for machine in inventory.machines() {
        let folder = root.child(&machine.host);
        authorities.issue_to_machine(&folder, machine, args.days)?;
        copy_secrets(&authority, &folder)?;
    }
    authorities.issue_to_client(&root.child(CLIENT), args.days)?;
    report(context, args, inventory.machines())
}

/// Writes the folders of the machines in `args`, which `inventory` already contains.
fn write_machines(
    root: &Folder,
    authorities: &Authorities,
    inventory: &Inventory,
    args: &SetupMachinesArgs,
) -> Result<(), CliError> {
    let authority = root.child(AUTHORITY);
    for machine in &args.machines {
        let folder = root.child(&machine.host);
        authorities.issue_to_machine(&folder, machine, args.setup.days)?;
        copy_secrets(&authority, &folder)?;
        settings::write_for_machine(&folder, inventory, machine, args.nodes_per_machine)?;
    }
    settings::write_for_client(&root.child(CLIENT), inventory)?;

    // The inventory comes last, so that an interrupted `add` can be repeated.
    inventory.save(&authority)
}

/// Copies the current secrets to the folder of a machine. An operator may have replaced them in `authority`.
fn copy_secrets(authority: &Folder, machine: &Folder) -> Result<(), CliError> {
    for secret in [INTERNAL_SECRET, ROOT_HASH] {
        machine.write(secret, &authority.read(secret)?)?;
    }
    Ok(())
}

/// Prints what was written, and the next steps.
fn report(context: &Context, args: &SetupArgs, machines: &[Machine]) -> CommandResult {
    let hosts: Vec<&str> = machines.iter().map(|machine| machine.host.as_str()).collect();
    let dir = shell_quote(&args.dir);
    let text = format!(
        "wrote the folders of {}, with certificates for {} days\n  \
         machines: copy {dir}/HOST to each machine, and run `sh HOST/install.sh` there as root\n  \
         client:   . {dir}/{CLIENT}/env\n\
         keep {dir} secret: it gives full access to the cluster\n",
        hosts.join(", "),
        args.days,
    );
    context.show(json!({"directory": args.dir.display().to_string(), "machines": hosts, "days": args.days}), text)
}
