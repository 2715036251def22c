//! `fulcrum placement`: shows and changes the placement timeouts.

use crate::args::{PlacementCommand, PlacementSetArgs};
use crate::context::{CommandResult, Context, print};
use crate::exit::{CliError, Exit};
use fulcrum_api::config::duration;
use fulcrum_client::{PlacementChange, PlacementSettings};
use serde_json::{Value, json};
use std::time::Duration;

/// Runs a `fulcrum placement` subcommand.
pub async fn run(context: &Context, command: &PlacementCommand) -> CommandResult {
    let change = match command {
        PlacementCommand::Show => PlacementChange::default(),
        PlacementCommand::Set(args) => change(args),
    };
    let admin = context.client().await?.admin();
    let settings = admin.placement(change).await;
    let settings = settings.map_err(|error| {
        CliError::change("cannot show or change the placement timeouts", &error, "fulcrum placement show")
    })?;
    match context.json() {
        true => context.print_json(&as_json(&settings))?,
        false => print(&render(&settings))?,
    }
    Ok(Exit::Ok)
}

fn change(args: &PlacementSetArgs) -> PlacementChange {
    PlacementChange {
        rebuild_after: args.rebuild_after,
        rebuilds: args.rebuilds,
        rebalance_interval: args.rebalance_interval,
        failover_cooldown: args.failover_cooldown,
        rebalance_after: args.rebalance_after,
    }
}

fn render(settings: &PlacementSettings) -> String {
    format!(
        "rebuild after       {}\nrebuilds            {} at a time, at most one per node\nrebalance interval  {}\nrebalance after     {}\nfailover cooldown   {}\n",
        duration::format(settings.rebuild_after),
        settings.rebuilds,
        duration::format(settings.rebalance_interval),
        duration::format(settings.rebalance_after),
        duration::format(settings.failover_cooldown)
    )
}

fn as_json(settings: &PlacementSettings) -> Value {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    json!({
        "rebuild_after_ms": ms(settings.rebuild_after),
        "rebuilds": settings.rebuilds,
        "rebalance_interval_ms": ms(settings.rebalance_interval),
        "rebalance_after_ms": ms(settings.rebalance_after),
        "failover_cooldown_ms": ms(settings.failover_cooldown),
    })
}
