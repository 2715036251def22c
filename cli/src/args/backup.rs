//! Arguments of `fulcrum backup`.

use super::positive;
use anyhow::{Context, bail};
use clap::{Args, Subcommand, ValueEnum, value_parser};
use fulcrum_cluster::keyspace::ZoneList;
use std::path::PathBuf;
use std::time::Duration;
use time::OffsetDateTime;
use time::macros::format_description;

/// End of `fulcrum backup create --help`.
const CREATE_HELP: &str = "\
A backup is complete when its last file, MANIFEST.sum, exists. If Ctrl-C, SIGTERM or an error stops
the command earlier, it removes its files and releases the snapshots in the cluster. After SIGKILL, an
unfinished backup remains. It cannot be restored, and --keep removes it after a day.

Object storage is configured with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION. Other
servers than Amazon's also need AWS_ENDPOINT, and AWS_ALLOW_HTTP=true if they have no TLS.

Examples:
  fulcrum backup create ./backup
  fulcrum backup create s3://backups/shop/ --verify --keep 14
  fulcrum backup create s3://backups/shop/ --follow";

/// End of `fulcrum backup restore --help`.
const RESTORE_HELP: &str = "\
With --keyspace or --as, the command restores only the keyspaces that they name. It first shows its
plan and checks the whole backup. After any interruption, the same command continues where it stopped.

Examples:
  fulcrum backup restore ./backup --as users=users-restored
  fulcrum backup restore s3://backups/shop/ --at 2027-01-02T14:31:00+01:00 --as orders=orders-before
  fulcrum backup restore s3://backups/shop/ --at '5m ago' --keyspace orders --prefix customer/7/
  fulcrum backup restore s3://backups/shop/20261228T031500.250Z --metadata";

/// Subcommands of `fulcrum backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up all keyspaces as of one moment
    ///
    /// Each transaction is included completely or not at all. Leaderless keyspaces are read key by key.
    #[command(after_help = CREATE_HELP)]
    Create(BackupCreateArgs),
    /// List backups and their restorable times. Needs no cluster
    #[command(after_help = "Example:\n  fulcrum backup list s3://backups/shop/")]
    List(BackupListArgs),
    /// Check every file of a backup. Needs no cluster
    #[command(after_help = "Example:\n  fulcrum backup verify ./backup")]
    Verify(BackupVerifyArgs),
    /// Restore a backup into a running cluster
    #[command(after_help = RESTORE_HELP)]
    Restore(BackupRestoreArgs),
}

/// Arguments of `fulcrum backup create`.
#[derive(Debug, Args)]
pub struct BackupCreateArgs {
    /// New directory, or s3://BUCKET/PREFIX. If it ends with /, the backup gets a subdirectory named after the time
    pub directory: PathBuf,
    /// Back up only this keyspace (may be repeated)
    #[arg(long, value_name = "NAME")]
    pub keyspace: Vec<String>,
    /// Read at most this many bytes of keys and values per second [default: unlimited]
    #[arg(long, value_name = "BYTES", value_parser = value_parser!(u64).range(1..))]
    pub rate: Option<u64>,
    /// Read the backup back and check it. For a backup of all keyspaces, routers then export its time as a metric
    #[arg(long)]
    pub verify: bool,
    /// After a successful backup, remove all but the newest N complete backups of this cluster. DIRECTORY must
    /// end with /
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    pub keep: Option<u64>,
    /// Keep running, and store the changes after the backup. DIRECTORY must end with /
    #[arg(long)]
    pub follow: bool,
    /// With --follow: time between two restorable moments
    #[arg(long, value_name = "TIME", value_parser = positive, default_value = "10s", requires = "follow")]
    pub every: Duration,
    /// With --follow: time between two full backups
    #[arg(long, value_name = "TIME", value_parser = positive, default_value = "1d", requires = "follow")]
    pub full_every: Duration,
}

/// Arguments of `fulcrum backup list`.
#[derive(Debug, Args)]
pub struct BackupListArgs {
    /// Directory that contains backups, or s3://BUCKET/PREFIX
    pub directory: PathBuf,
}

/// Arguments of `fulcrum backup verify`.
#[derive(Debug, Args)]
pub struct BackupVerifyArgs {
    /// Directory of a backup or of several ones, or s3://BUCKET/PREFIX
    pub directory: PathBuf,
}

/// Arguments of `fulcrum backup restore`.
#[derive(Clone, Debug, Args)]
pub struct BackupRestoreArgs {
    /// Directory of a backup or of several ones, or s3://BUCKET/PREFIX
    pub directory: PathBuf,
    /// Restore the last moment up to this time: 2027-01-02T14:31:00Z, 2027-01-02T15:31:00+01:00, '5m ago' or -5m. A
    /// time inside a gap or after the newest moment is refused. Only the exact time of a moment accepts keyspaces with
    /// older data
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "newest", allow_hyphen_values = true)]
    pub at: RestoreTime,
    /// Write only the absent keys with this prefix into one existing keyspace, and report the others. '' selects all
    /// keys (may be repeated)
    #[arg(long, allow_negative_numbers = true)]
    #[arg(conflicts_with_all = ["groups", "replication_factor", "zones", "over_existing", "absent_keys"])]
    #[arg(conflicts_with_all = ["metadata", "no_verify"])]
    pub prefix: Vec<String>,
    /// Restore only this keyspace (may be repeated)
    #[arg(long, value_name = "NAME")]
    pub keyspace: Vec<String>,
    /// Restore only this keyspace, under another name (may be repeated)
    #[arg(long = "as", value_name = "OLD=NEW", value_parser = parse_renaming)]
    pub renamed: Vec<(String, String)>,
    /// Number of shard groups for keyspaces that the command creates [default: as in the backup]
    #[arg(long, value_name = "N")]
    pub groups: Option<u32>,
    /// Replicas per shard group for keyspaces that the command creates [default: as in the backup]
    #[arg(long, value_name = "N")]
    pub replication_factor: Option<u32>,
    /// Zones for the replicas of keyspaces that the command creates. '' means all zones [default: as in the backup]
    #[arg(long)]
    pub zones: Option<ZoneList>,
    /// Also restore into named keyspaces that contain data. Keys in the backup are overwritten, other keys stay
    #[arg(long)]
    pub over_existing: bool,
    /// Do not ask for confirmation. Required without a terminal, if the restore can overwrite data or omits tokens
    #[arg(long)]
    pub yes: bool,
    /// What a continued restore does with absent keys that it may have written before, and that clients may have deleted
    /// since: restore or skip [default: stop and name them]
    #[arg(long, value_name = "ACTION")]
    pub absent_keys: Option<AbsentKeys>,
    /// Only show the plan
    #[arg(long)]
    pub dry_run: bool,
    /// After the data, also restore the tokens and the placement settings. Tokens that were revoked after the backup
    /// become valid again
    #[arg(long)]
    pub metadata: bool,
    /// Skip the comparison of the restored keys with the backup
    #[arg(long)]
    pub no_verify: bool,
    /// Maximum number of batches in flight
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u64).range(1..=64))]
    pub parallel: u64,
}

/// The value of `fulcrum backup restore --at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreTime {
    /// The newest moment.
    Newest,
    /// Milliseconds since the Unix epoch.
    At(u64),
    /// This long before the start of the command, by the clock of its machine.
    Ago(Duration),
}

/// The values of `fulcrum backup restore --absent-keys`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum AbsentKeys {
    /// Write them, even if a client has deleted them
    Restore,
    /// Leave them absent, even if they were never written
    Skip,
}

/// Parses `OLD=NEW` into the old and the new name.
fn parse_renaming(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once('=') {
        Some((old, new)) if !old.is_empty() && !new.is_empty() => Ok((old.to_owned(), new.to_owned())),
        _ => bail!("expected both names, for example orders=orders-restored"),
    }
}

fn parse_time(text: &str) -> anyhow::Result<RestoreTime> {
    if text == "newest" {
        return Ok(RestoreTime::Newest);
    }
    let relative = text.strip_prefix('-').or(text.strip_suffix(" ago")).unwrap_or(text);
    if let Ok(ago) = humantime::parse_duration(relative) {
        return Ok(RestoreTime::Ago(ago));
    }
    parse_timestamp(text).map(RestoreTime::At).context(
        "expected a time with its offset, such as 2027-01-02T14:31:00Z or 2027-01-02T15:31:00+01:00, \
         a relative time such as '5m ago', or 'newest'",
    )
}

/// Parses RFC 3339, and the variants of it that `date` prints, into milliseconds since the Unix epoch.
fn parse_timestamp(text: &str) -> Option<u64> {
    let format = format_description!(
        version = 2,
        "[year]-[month]-[day][first [T][ ]][hour]:[minute][optional [:[second][optional [.[subsecond]]]]][optional [ ]]\
         [offset_hour sign:mandatory][optional [[optional [:]][offset_minute]]]"
    );
    let text = text.to_uppercase().replace(',', ".").replace('Z', "+00:00");
    let time = OffsetDateTime::parse(&text, format).ok()?;
    if time.offset().whole_hours().abs() >= 24 {
        return None;
    }
    u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_an_offset_or_is_relative() {
        for text in [
            "1970-01-02T00:00:00Z",
            "1970-01-02T01:00:00+01:00",
            "1970-01-01 18:30:00,000000000-05:30",
            "1970-01-02 01:00:00 +0100",
            "1970-01-02t02:00+02",
        ] {
            assert_eq!(parse_time(text).unwrap(), RestoreTime::At(86_400_000), "{text}");
        }
        for text in ["90s ago", "-90s", "1m 30s"] {
            assert_eq!(parse_time(text).unwrap(), RestoreTime::Ago(Duration::from_secs(90)), "{text}");
        }
        assert_eq!(parse_time("newest").unwrap(), RestoreTime::Newest);
        for zone in ["", "+1", "+24:00", "+01:60", "+01:", "Z+01:00", "+é"] {
            parse_time(&format!("1970-01-02T00:00:00{zone}")).unwrap_err();
        }
    }
}
