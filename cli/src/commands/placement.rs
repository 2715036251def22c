//! `fulcrum placement`: shows and changes the placement settings.

use crate::args::PlacementCommand;
use crate::context::{CommandResult, Context};
use crate::exit::OrFailChange;
use crate::render::{bytes, count};
use fulcrum_api::config::duration;
use fulcrum_api::wire::types::millis;
use fulcrum_client::{PlacementChange, PlacementSettings};
use std::time::Duration;

/// Runs a `fulcrum placement` subcommand.
pub(crate) async fn run(context: &Context, command: &PlacementCommand) -> CommandResult {
    let change = match command {
        PlacementCommand::Show => PlacementChange::default(),
        PlacementCommand::Set(args) => PlacementChange {
            rebuild_after_ms: args.rebuild_after.map(millis),
            rebuilds: args.rebuilds,
            rebalance_interval_ms: args.rebalance_interval.map(millis),
            failover_cooldown_ms: args.failover_cooldown.map(millis),
            rebalance_after_ms: args.rebalance_after.map(millis),
            split_min_bytes: args.split_min_bytes.map(|size| size.0),
            split_max_bytes: args.split_max_bytes.map(|size| size.0),
            split_load: args.split_load,
        },
    };

    let what = "cannot show or change the placement settings";
    let settings = context.admin().await?.placement(change).await.or_fail_change(what, "fulcrum placement show")?;
    context.show(settings, render(&settings))
}

fn render(settings: &PlacementSettings) -> String {
    let time = |ms| duration::format(Duration::from_millis(ms));
    format!(
        "rebuild after       {}\n\
         rebuilds            {} per machine, at most one per node\n\
         rebalance interval  {}\n\
         rebalance after     {}\n\
         failover cooldown   {}\n\
         split size          {} to {}\n\
         split load          {} requests per second\n",
        time(settings.rebuild_after_ms),
        settings.rebuilds,
        time(settings.rebalance_interval_ms),
        time(settings.rebalance_after_ms),
        time(settings.failover_cooldown_ms),
        bytes(settings.split_min_bytes),
        bytes(settings.split_max_bytes),
        count(settings.split_load)
    )
}
