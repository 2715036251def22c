//! The options of a keyspace as text: as flags, in the file of `fulcrum apply`, and in the output.

use crate::render::visible;
use anyhow::anyhow;
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use fulcrum_api::config::duration;
use fulcrum_cluster::KeyspaceSpec;
use fulcrum_cluster::keyspace::{KeyspaceOption, OPTIONS, OptionChange, SpecField};
use fulcrum_server::memory::ByteSize;

/// One flag for each option. Those of an alter omit the fixed options, and belong to the group `change`.
#[derive(Debug, Default)]
pub struct OptionFlags<const IS_ALTER: bool>(pub KeyspaceSpec);

impl<const IS_ALTER: bool> OptionFlags<IS_ALTER> {
    fn options() -> impl Iterator<Item = &'static KeyspaceOption> {
        OPTIONS.iter().filter(|option| !IS_ALTER || option.change != OptionChange::Never)
    }

    fn flag(option: &'static KeyspaceOption) -> Arg {
        // clap needs a static name, and a process parses its arguments once.
        let long: &str = option.name.replace('_', "-").leak();
        let check = |text: &str| set_option(&mut KeyspaceSpec::default(), option, text).map(|()| text.to_owned());
        let mut flag = Arg::new(option.name).long(long).value_name(option.placeholder).value_parser(check);
        if let SpecField::Flag(_) = (option.field)(&mut KeyspaceSpec::default()) {
            flag = flag.num_args(0..=1).default_missing_value("true");
        }

        let help = option.help.trim_matches([' ', '.']);
        if IS_ALTER {
            flag.help(help).group("change")
        } else {
            flag.help(format!("{help} [default: {}]", option.default))
        }
    }
}

impl<const IS_ALTER: bool> Args for OptionFlags<IS_ALTER> {
    fn augment_args(command: Command) -> Command {
        command.args(Self::options().map(Self::flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_ALTER: bool> FromArgMatches for OptionFlags<IS_ALTER> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for option in Self::options() {
            let Some(text) = matches.get_one::<String>(option.name) else { continue };
            set_option(&mut self.0, option, text).map_err(|why| clap::Error::raw(ErrorKind::InvalidValue, why))?;
        }
        Ok(())
    }
}

/// Parses the value of an option into a spec.
pub(crate) fn set_option(spec: &mut KeyspaceSpec, option: &KeyspaceOption, text: &str) -> anyhow::Result<()> {
    let is_not = |expected: &str| anyhow!("'{text}' is not {expected}");
    match (option.field)(spec) {
        SpecField::Text(field) => *field = Some(text.to_owned()),
        SpecField::Count(field) => *field = Some(text.parse().map_err(|_| is_not("a number from 0 to 2^32"))?),
        SpecField::Flag(field) => *field = Some(text.parse().map_err(|_| is_not("true or false"))?),
        SpecField::Time(field) => *field = Some(duration::parse(text)?),
        SpecField::Size(field) => {
            let ByteSize(bytes) = text.parse().map_err(|_| is_not("a size; use for example 500MiB or 10GB"))?;
            *field = Some(bytes);
        }
    }
    Ok(())
}

/// Returns the value of an option, if the spec sets it. `fulcrum apply` compares these texts, so they are exact.
pub(crate) fn show_option(spec: &KeyspaceSpec, option: &KeyspaceOption) -> Option<String> {
    match (option.field)(&mut spec.clone()) {
        SpecField::Text(text) => text.as_ref().map(|text| visible(text.as_bytes())),
        SpecField::Count(count) => count.map(|count| count.to_string()),
        SpecField::Flag(flag) => flag.map(|flag| flag.to_string()),
        SpecField::Time(time) => time.map(duration::format),
        SpecField::Size(bytes) => bytes.map(exact_size),
    }
}

fn exact_size(bytes: u64) -> String {
    let units = [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB")];
    let (unit, name) = units.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap_or((1, "B"));
    format!("{}{name}", bytes / unit)
}
