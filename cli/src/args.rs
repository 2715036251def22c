//! Command-line definition. The doc comments of arguments and commands are the `--help` texts.
//!
//! This module has the global options and the types that several commands share. The submodules group the commands by
//! topic.

mod backup;
mod cert;
mod cluster;
mod console;
mod files;
mod help;
mod hints;
mod keys;
mod lab;
mod options;
mod placement;
mod processes;
mod scenarios;
mod setup;
mod token;
mod trial;
mod txn;

pub use backup::*;
pub use cert::*;
pub use cluster::*;
pub use console::*;
pub use files::*;
pub use keys::*;
pub use lab::*;
pub use options::*;
pub use placement::*;
pub use processes::*;
pub use scenarios::*;
pub use setup::*;
pub use token::*;
pub use trial::*;
pub use txn::*;

use crate::exit::EXIT_CODES;
use crate::value::Encoding;
use anyhow::bail;
use clap::{Args, FromArgMatches, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use fulcrum_api::config::duration;
use fulcrum_types::Level;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// Display order of rarely used options. `--help` shows them after the other options of a command.
const LAST: usize = 100;

/// Parses a duration that must be longer than 0.
pub(crate) fn positive(text: &str) -> anyhow::Result<Duration> {
    match duration::parse(text)? {
        Duration::ZERO => bail!("must be longer than 0"),
        time => Ok(time),
    }
}

/// Parses a command line. The error for a common mistake has a hint.
pub fn parse(words: &[OsString]) -> Result<Cli, clap::Error> {
    let matches = help::grouped().try_get_matches_from(words).map_err(|error| hints::explain(error, words))?;
    Cli::from_arg_matches(&matches)
}

/// Heading of the global options for tokens and encryption. `-h` omits them.
const SECURITY: &str = "Global options for security";

/// End of `fulcrum -h`. `--help` adds the exit codes.
const FIRST_STEPS: &str = "\
First steps, after `fulcrum dev` in another terminal:
  fulcrum keyspace create users
  fulcrum put users alice 1
  fulcrum get users alice

`fulcrum COMMAND --help` shows the options of a command and an example.";

/// Fulcrum: a sharded, replicated, transactional key-value store.
#[derive(Debug, Parser)]
#[command(
    name = "fulcrum",
    version,
    after_help = FIRST_STEPS,
    after_long_help = [FIRST_STEPS, EXIT_CODES].join("\n\n")
)]
pub struct Cli {
    /// Options common to all commands.
    #[command(flatten)]
    pub global: Global,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Options common to all commands. `--help` shows them after the command's own options.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Router addresses, separated by commas. They are tried in this order
    #[arg(
        long,
        global = true,
        env = "FULCRUM_ROUTER",
        default_value = "127.0.0.1:7400",
        value_name = "ADDR",
        value_delimiter = ','
    )]
    pub router: Vec<String>,
    /// Output format: table (text for people) or json (for scripts, also for errors)
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t = Output::Table,
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    pub output: Output,
    /// Print details such as receipts. With -vv, also print log output
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// Maximum time for a request, including all retries
    #[arg(long, global = true, default_value = "5s", value_parser = positive, value_name = "TIME")]
    pub deadline: Duration,
    /// Session file, created if missing. Reads never return state older than what this session has seen
    #[arg(long, global = true, value_name = "FILE")]
    pub session: Option<PathBuf>,
    /// Trace the requests of this command, send the spans to this OpenTelemetry collector, and print the trace id
    #[arg(long, global = true, env = "FULCRUM_TRACE", value_name = "URL")]
    pub trace: Option<String>,
    /// File that contains the authentication token. It is read again when it changes [default: the token in
    /// FULCRUM_TOKEN]
    #[arg(long, global = true, env = "FULCRUM_TOKEN_FILE", value_name = "FILE")]
    #[arg(help_heading = SECURITY, hide_short_help = true)]
    pub token_file: Option<PathBuf>,
    /// Send the token to other machines over unencrypted connections, where others can intercept it
    #[arg(long, global = true)]
    #[arg(help_heading = SECURITY, hide_short_help = true)]
    pub token_in_clear: bool,
    /// Encrypt connections and accept only servers with a certificate from this authority (PEM)
    #[arg(long, global = true, env = "FULCRUM_TLS_CA", value_name = "FILE")]
    #[arg(help_heading = SECURITY, hide_short_help = true)]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate for servers that require one (PEM)
    #[arg(long, global = true, env = "FULCRUM_TLS_CERT", value_name = "FILE")]
    #[arg(help_heading = SECURITY, hide_short_help = true)]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(long, global = true, env = "FULCRUM_TLS_KEY", value_name = "FILE")]
    #[arg(help_heading = SECURITY, hide_short_help = true)]
    pub tls_key: Option<PathBuf>,
    /// Name in the servers' certificates [default: the host in the router address]
    #[arg(long, global = true, env = "FULCRUM_TLS_SERVER_NAME", value_name = "NAME")]
    #[arg(help_heading = SECURITY, hide_short_help = true)]
    pub tls_server_name: Option<String>,
}

/// Output format of results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text
    Table,
    /// JSON for scripts, including errors
    Json,
}

/// Consistency level of reads.
#[derive(Clone, Debug, Default, Args)]
pub struct ReadArgs {
    /// linearizable, bounded:500ms, session or eventual [default: the keyspace's default level]
    #[arg(long)]
    pub level: Option<Level>,
    /// Weaker level to accept if the requested one cannot arrive in time (may be repeated, preferred level first)
    #[arg(long, value_name = "LEVEL")]
    pub accept: Vec<Level>,
    /// Latency target: use the strongest level that can arrive in this time [default: the deadline]
    #[arg(long, value_parser = positive, value_name = "TIME", requires = "accept")]
    pub within: Option<Duration>,
    /// Leaderless keyspaces: merge the values of this many replicas [default: 1 for eventual reads, otherwise the
    /// keyspace's read quorum]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u32).range(1..))]
    pub read_quorum: Option<u32>,
}

/// Text encoding of values.
#[derive(Clone, Copy, Debug, Default, Args)]
#[group(multiple = false)]
pub struct EncodingArgs {
    /// Values are hexadecimal
    #[arg(long, display_order = LAST)]
    hex: bool,
    /// Values are base64
    #[arg(long, display_order = LAST)]
    base64: bool,
}

impl EncodingArgs {
    /// Returns the selected encoding. The default is plain text.
    #[must_use]
    pub fn encoding(self) -> Encoding {
        match (self.hex, self.base64) {
            (true, _) => Encoding::Hex,
            (_, true) => Encoding::Base64,
            _ => Encoding::Text,
        }
    }
}

/// A key and its keyspace.
#[derive(Clone, Debug, Args)]
pub struct KeyArgs {
    /// Name of the keyspace
    pub keyspace: String,
    /// The key: text, a tuple such as `("order", {"alice"}, 7)`, or any bytes as in `b"-a\n\xff"`
    #[arg(allow_negative_numbers = true)]
    pub key: String,
    /// The key is hexadecimal
    #[arg(long, display_order = LAST)]
    pub hex_key: bool,
}

/// The commands of `fulcrum`. Each also needs a section in the module `help`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Compare modes, crash a node and check guarantees (50 s)
    #[command(after_help = "Example:\n  fulcrum demo --duration 15s\n\n-v also prints all figures and every check.")]
    Demo(DemoArgs),
    /// Run a whole cluster in this process until stopped
    #[command(after_help = "Example:\n  fulcrum dev --nodes 5 --data-dir ./data")]
    Dev(DevArgs),
    /// Kill nodes, cut links and play scenarios in a browser
    #[command(after_help = "Examples:\n  fulcrum lab --nodes 5\n  fulcrum lab run lose-a-write")]
    Lab(LabArgs),
    /// Measure each mode across distant zones (25 s)
    #[command(after_help = "Example:\n  fulcrum tradeoff -o json")]
    Tradeoff(TradeoffArgs),
    /// Create, list, show, alter, scale and drop keyspaces
    #[command(subcommand, after_help = "Example:\n  fulcrum keyspace create users")]
    Keyspace(KeyspaceCommand),
    /// Predict the cost of each mode and primary zone
    ///
    /// The command uses the round trips, fsync times and requests that the cluster has measured. It changes nothing,
    /// and sends no load.
    #[command(after_help = "Examples:\n  fulcrum advise orders --within 50ms\n  fulcrum advise orders -v")]
    Advise(AdviseArgs),
    /// Test a program against stale reads, retries and lost responses
    ///
    /// The command runs against an empty cluster at FULCRUM_ROUTER. Weak reads are stale, transactions repeat,
    /// responses get lost and watches break. No second writer comes between a read and a write, so only your own
    /// concurrent tests find a lost update. If the command fails, further runs find the cause. The exit code is that
    /// of its first run, or 1 if it has passed without any event.
    #[command(after_help = "Examples:\n  fulcrum try -- pytest\n  fulcrum try --weaken -- npm test\n  \
                            fulcrum try --with lost-locks --apply keyspaces.toml -- go test -count=1 ./...")]
    Try(TryArgs),
    /// Create and change keyspaces to match a file
    ///
    /// The options in the file are the flags of `fulcrum keyspace create`, with _ for -. The command shows the
    /// difference first. It never drops a keyspace. If a change is impossible or weakens durability, nothing is applied.
    #[command(after_help = "Examples:\n  fulcrum apply -f keyspaces.toml --dry-run\n  \
                            fulcrum apply -f keyspaces.toml --yes")]
    Apply(ApplyArgs),
    /// Read a key
    ///
    /// A key of a leaderless keyspace can have siblings: several values that were written concurrently. The command
    /// then prints all of them, shows how to replace them, and exits with code 10.
    #[command(
        after_help = "Examples:\n  fulcrum get users alice --level bounded:500ms\n  fulcrum get files logo --raw"
    )]
    Get(GetArgs),
    /// Write a key
    #[command(
        after_help = "Examples:\n  fulcrum put users alice 1 --ttl 30m\n  fulcrum put users alice 2 --keep-expiry\n  \
                      fulcrum put carts alice pears --blind"
    )]
    Put(PutArgs),
    /// Delete a key
    #[command(after_help = "Example:\n  fulcrum delete users alice")]
    Delete(DeleteArgs),
    /// Write a key only if a condition holds (compare-and-set)
    #[command(after_help = "Example:\n  fulcrum cas users alice 2 --expect 1")]
    Cas(CasArgs),
    /// Add a number to a counter, and print the new value
    ///
    /// A counter is a decimal 64-bit integer. A key without a value counts as 0. A leaderless keyspace must have been
    /// created with `--conflicts counter`. There, the printed value can lack concurrent increments, and a repeated
    /// increment is applied again.
    #[command(
        after_help = "Examples:\n  fulcrum increment stock apples\n  fulcrum increment stock apples -5 --at-least 0\n  fulcrum increment limits alice --ttl 1m --at-most 100"
    )]
    Increment(IncrementArgs),
    /// Add a value to the end of a feed, and print its key
    ///
    /// The key is the prefix with one more integer part. A reader that has seen an appended key never finds a new one
    /// before it. Not in leaderless keyspaces.
    #[command(after_help = "Example:\n  fulcrum append chat '(\"posts\", {\"lobby\"})' hello")]
    Append(AppendArgs),
    /// Extend the expiry of a key
    ///
    /// The command never shortens an expiry, and leaves a value without one alone. An extension gives the key a new
    /// version. If the key has no value, the command exits with code 3.
    #[command(after_help = "Example:\n  fulcrum touch sessions alice --ttl 30m")]
    Touch(TouchArgs),
    /// Read or count keys in order
    #[command(
        after_help = "Examples:\n  fulcrum scan users --prefix a --reverse --limit 20\n  fulcrum scan users --count"
    )]
    Scan(ScanArgs),
    /// Delete the keys of a range
    ///
    /// The delete is not atomic, and keys that are written meanwhile can remain. If the command stops early, it prints
    /// a token for `--resume`.
    #[command(after_help = "Example:\n  fulcrum delete-range users --prefix tenant/acme/")]
    DeleteRange(DeleteRangeArgs),
    /// Print each change, in the order of its shard group
    #[command(after_help = "Example:\n  fulcrum watch users --prefix a --include-current")]
    Watch(WatchArgs),
    /// Run a command while holding a lock
    ///
    /// The command gets the fencing token in FULCRUM_LOCK_TOKEN, and its exit code is passed on. If the lock is lost,
    /// the command and its children get SIGTERM, and SIGKILL before the lock expires. If `fulcrum` is signalled, they
    /// have 10 s between the two.
    #[command(after_help = "Examples:\n  fulcrum lock jobs backup -- ./backup.sh\n  \
                            fulcrum lock jobs scheduler --value host-7 --wait 30s -- ./scheduler")]
    Lock(LockArgs),
    /// List the locks that are held, with holder, age and value
    #[command(after_help = "Example:\n  fulcrum locks jobs")]
    Locks(LocksArgs),
    /// Run transactions, and inspect or resolve unfinished ones
    #[command(subcommand, after_help = "Example:\n  fulcrum txn run -e 'if users alice exists' -e 'put users bob 1'")]
    Txn(TxnCommand),
    /// Look up a write whose response was lost
    #[command(after_help = "Example:\n  fulcrum outcome users alice --client 7 --sequence 1 --issued-at 1764073860123")]
    Outcome(OutcomeArgs),
    /// Import records from CSV, TSV, JSON or a dump of PostgreSQL
    #[command(after_help = "Examples:\n  fulcrum import users users.tsv.gz\n  \
                            fulcrum import users users.csv --key 'user/<id>'\n  \
                            fulcrum import shop dump.sql --table items --key '(\"item\", <order_id>, \"<sku>\")'")]
    Import(ImportArgs),
    /// Export all records to a file that `import` can read
    #[command(after_help = "Example:\n  fulcrum export users users.tsv.gz")]
    Export(ExportArgs),
    /// Create, verify and restore consistent backups
    #[command(subcommand, after_help = "Example:\n  fulcrum backup create ./backup")]
    Backup(BackupCommand),
    /// Show problems, nodes, routers and keyspaces. With -v, all groups
    #[command(after_help = "Examples:\n  fulcrum status users\n  fulcrum status --check")]
    Status(StatusArgs),
    /// Drain or remove a node, or check that it can stop
    #[command(subcommand, after_help = "Example:\n  fulcrum node drain n2")]
    Node(NodeCommand),
    /// Show or set when groups are rebuilt, balanced and split
    #[command(subcommand, after_help = "Example:\n  fulcrum placement show")]
    Placement(PlacementCommand),
    /// Report and replay lost writes, or change a primary
    #[command(subcommand, after_help = "Example:\n  fulcrum failover report")]
    Failover(FailoverCommand),
    /// Repair the metadata store after a rollback
    #[command(subcommand, after_help = "Example:\n  fulcrum metadata repair")]
    Metadata(MetadataCommand),
    /// Complete an upgrade to a newer release
    #[command(subcommand, after_help = "Example:\n  fulcrum upgrade finalize")]
    Upgrade(UpgradeCommand),
    /// Create, list, change and revoke authentication tokens
    #[command(subcommand, after_help = "Example:\n  fulcrum token create app --right users:write")]
    Token(TokenCommand),
    /// Write the files for each machine of a secure cluster
    #[command(subcommand, after_help = "Example:\n  fulcrum setup create cluster db1=a db2=b db3=c")]
    Setup(SetupCommand),
    /// Create certificates for development and tests
    #[command(subcommand, after_help = "Example:\n  fulcrum cert dev --dir ./certs")]
    Cert(CertCommand),
    /// Open an encrypted console for a browser without a certificate
    #[command(
        after_help = "Example:\n  fulcrum console db1 --tls-ca ca.pem --tls-cert client.pem --tls-key client.key"
    )]
    Console(ConsoleArgs),
    /// Run a benchmark: YCSB workloads A to F
    #[command(after_help = "Example:\n  fulcrum bench --workload B --clients 16 --duration 30s")]
    Bench(BenchArgs),
    /// Print the completion script for a shell
    #[command(after_help = "Example:\n  fulcrum completions bash")]
    Completions {
        /// The shell
        shell: Shell,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;
    use fastrand::Rng;

    #[test]
    fn the_definition_of_the_command_line_is_valid() {
        Cli::command().debug_assert();
    }

    /// Splits an example into arguments. Single quotes enclose whole arguments.
    fn arguments(example: &str) -> Vec<&str> {
        let parts = example.split('\'').enumerate();
        let arguments = parts.flat_map(|(number, part)| match number % 2 {
            0 => part.split_whitespace().collect(),
            _ => vec![part],
        });
        arguments.collect()
    }

    #[test]
    fn the_help_of_every_command_has_a_valid_example() {
        let root = Cli::command();
        let mut commands = vec![&root];
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let examples: Vec<&str> = help.lines().filter(|line| line.starts_with("  fulcrum ")).collect();
            assert!(!examples.is_empty(), "{}", command.get_name());
            for example in examples {
                let parsed = Cli::try_parse_from(arguments(example));
                assert!(parsed.is_ok(), "{example}: {parsed:?}");
            }
        }
    }

    #[test]
    fn the_help_shows_global_options_after_those_of_the_command() {
        let help = Cli::try_parse_from(["fulcrum", "get", "--help"]).unwrap_err().to_string();
        let place = |text: &str| help.find(text).unwrap_or_else(|| panic!("{text} is missing in:\n{help}"));
        assert!(place("--level") < place("Global options:"), "{help}");
        assert!(place("Global options:") < place("--router"), "{help}");
        assert!(place("--router") < place("Global options for security:"), "{help}");
        assert!(place("Global options for security:") < place("--tls-ca"), "{help}");
        assert!(place("--tls-ca") < place("Examples:"), "{help}");
    }

    #[test]
    fn only_the_long_help_shows_exit_codes_and_options_for_security() {
        for (command, text) in [("fulcrum", "Exit codes:"), ("fulcrum", "--tls-ca"), ("fulcrum get", "--token-file")] {
            let shows = |flag| {
                let words = Vec::from_iter(command.split(' ').chain([flag]).map(OsString::from));
                parse(&words).unwrap_err().to_string().contains(text)
            };
            assert_eq!(["-h", "--help"].map(shows), [false, true], "{command}: {text}");
        }
    }

    #[test]
    fn keys_and_values_can_be_negative_numbers() {
        let cli = Cli::try_parse_from("fulcrum put shop -1 -5 -v".split(' ')).unwrap();
        let Command::Put(put) = cli.command else { panic!("expected the command `put`") };
        assert_eq!((&*put.key.key, &*put.value, cli.global.verbose), ("-1", "-5", 1));
        for line in ["fulcrum cas k x -0.5 --expect -5", "fulcrum scan k --start -1 --end -9", "fulcrum watch k -1"] {
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }

    #[test]
    fn options_and_arguments_are_parsed() {
        let line =
            "fulcrum get --level bounded:250ms --accept eventual --within 20ms users k1 -o json --router a:1,b:2";
        let cli = Cli::try_parse_from(line.split(' ')).unwrap();
        assert_eq!(cli.global.router, ["a:1", "b:2"]);
        assert_eq!(cli.global.output, Output::Json);
        let Command::Get(get) = cli.command else { panic!("expected the command `get`") };
        assert_eq!(get.read.level, Some(Level::Bounded(Duration::from_millis(250))));
        assert_eq!(get.read.accept, [Level::Eventual]);
        assert_eq!(get.read.within, Some(Duration::from_millis(20)));
    }

    #[test]
    fn invalid_command_lines_are_rejected() {
        for line in [
            "fulcrum",
            "fulcrum get k",
            "fulcrum get k x --hex --base64",
            "fulcrum get k x --level strong",
            "fulcrum cas k x new",
            "fulcrum cas k x new --expect a --expect-absent",
            "fulcrum cas k x new --expect-exists --version 3",
            "fulcrum watch k key --prefix a",
            "fulcrum watch k --from EgoIARIGCgQIARAF --include-current",
            "fulcrum watch k --from nonsense",
            "fulcrum put k x v --ttl 0s",
            "fulcrum put k x v --ttl 1s --keep-expiry",
            "fulcrum cas k x v --expect-exists --ttl 1s --keep-expiry",
            "fulcrum get k x --raw --hex",
            "fulcrum touch k x --ttl 0s",
            "fulcrum touch k x",
            "fulcrum put k x v --context 0a --blind",
            "fulcrum put k x v --context xyz",
            "fulcrum delete k x --write-quorum 0",
            "fulcrum increment k x 1.5",
            "fulcrum bench --workload Z",
            "fulcrum demo --nodes 2",
            "fulcrum dev --listen nowhere",
            "fulcrum lab --nodes 2",
            "fulcrum lab --data-dir d",
            "fulcrum lab --topology two-moons",
            "fulcrum tradeoff --duration 1s",
            "fulcrum outcome k --client 1 --sequence 1 --issued-at 1",
            "fulcrum keyspace scale k",
            "fulcrum keyspace scale k --groups 2 --cancel",
            "fulcrum apply -f k --dry-run --yes",
            "fulcrum node drain",
            "fulcrum placement set",
            "fulcrum placement set --rebuild-after 0s",
            "fulcrum txn run",
            "fulcrum txn run script -e x",
            "fulcrum txn list --state lost",
            "fulcrum txn show 1-2",
            "fulcrum txn show 1-2-3 --key k",
            "fulcrum txn resolve 1-2-3 --yes",
            "fulcrum backup",
            "fulcrum backup create",
            "fulcrum backup create d --rate 0",
            "fulcrum backup create d/ --keep 0",
            "fulcrum backup restore d --as orders",
            "fulcrum backup restore d --as =new",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn random_words_do_not_panic() {
        const WORDS: [&str; 26] = [
            "get",
            "put",
            "cas",
            "scan",
            "import",
            "bench",
            "demo",
            "-",
            "--",
            "-o",
            "json",
            "--level",
            "bounded:",
            "bounded:9s",
            "--ttl",
            "99999999999999999999h",
            "--hex",
            "",
            "é\u{0}",
            "--expect",
            "keyspace",
            "-vvv",
            "txn",
            "run",
            "-e",
            "1-2-3",
        ];
        let mut rng = Rng::with_seed(5);
        let mut command = Cli::command();
        for _ in 0..3_000 {
            let words = (0..rng.u64(..9)).map(|_| WORDS[rng.usize(..26)]).collect::<Vec<_>>();
            if let Ok(matches) = command.try_get_matches_from_mut(std::iter::once("fulcrum").chain(words)) {
                let _ = Cli::from_arg_matches(&matches);
            }
        }
    }
}
