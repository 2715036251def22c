//! The types that follow from the list of options in `option_list.rs`.

use super::{MAX_GROUPS, OptionsError, ZoneList, invalid_value, majority};
use fulcrum_types::codec::millis;
use fulcrum_types::{Conflicts, Fsync, InvalidInput, Level, Mode};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Describes one option, for code that handles all of them alike.
pub struct KeyspaceOption {
    /// The name of its fields.
    pub name: &'static str,
    /// What it does.
    pub help: &'static str,
    /// Stands for its value in the help.
    pub placeholder: &'static str,
    /// Its default, in words.
    pub default: &'static str,
    /// The modes in which it matters to users.
    pub modes: OptionModes,
    /// How an existing keyspace can change it.
    pub change: OptionChange,
    /// Returns its field in a spec.
    pub field: fn(&mut KeyspaceSpec) -> SpecField<'_>,
}

/// A class of modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionModes {
    /// All five modes.
    All,
    /// All but `leaderless`.
    Ordered,
    /// Only `leaderless`.
    Leaderless,
}

impl OptionModes {
    /// Whether the class contains this mode.
    #[must_use]
    pub fn contains(self, mode: Mode) -> bool {
        self == Self::All || (self == Self::Ordered) == mode.is_ordered()
    }
}

/// How an option of an existing keyspace changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionChange {
    /// No alter can change it.
    Never,
    /// The new value applies without waiting for the groups.
    AtOnce,
    /// It is a guarantee, so a stronger value waits for all groups.
    InSteps,
}

/// A field of a [`KeyspaceSpec`], by the way in which users write it.
pub enum SpecField<'a> {
    /// A name.
    Text(&'a mut Option<String>),
    /// A number of replicas or groups.
    Count(&'a mut Option<u32>),
    /// A number of bytes.
    Size(&'a mut Option<u64>),
    /// A duration.
    Time(&'a mut Option<Duration>),
    /// True or false.
    Flag(&'a mut Option<bool>),
}

/// Converts the value of an option from and to its type in a spec.
trait OptionValue<Spec>: Sized {
    const FIELD: fn(&mut Option<Spec>) -> SpecField<'_>;

    fn from_spec(spec: &Spec) -> Result<Self, InvalidInput>;

    /// Returns `None` for a value that means "unset".
    fn to_spec(&self) -> Option<Spec>;
}

macro_rules! option_values {
    ($($($type:ty),+ => $field:ident($spec:ty), $from_spec:expr, $to_spec:expr;)*) => {$($(
        impl OptionValue<$spec> for $type {
            const FIELD: fn(&mut Option<$spec>) -> SpecField<'_> = |field| SpecField::$field(field);

            fn from_spec(spec: &$spec) -> Result<Self, InvalidInput> {
                let convert: fn(&$spec) -> Result<Self, InvalidInput> = $from_spec;
                convert(spec)
            }

            fn to_spec(&self) -> Option<$spec> {
                let convert: fn(&Self) -> Option<$spec> = $to_spec;
                convert(self)
            }
        }
    )+)*};
}

option_values! {
    u32 => Count(u32), |count| Ok(*count), |count| Some(*count);
    u64 => Size(u64), |bytes| Ok(*bytes), |bytes| (*bytes > 0).then_some(*bytes);
    Duration => Time(Duration), |time| Ok(*time), |time| (!time.is_zero()).then_some(*time);
    bool => Flag(bool), |flag| Ok(*flag), |flag| Some(*flag);
    Mode, Level, Fsync, Conflicts => Text(String), |text| text.parse(), |value| Some(value.to_string());
    Option<String> => Text(String), |text| Ok((!text.is_empty()).then(|| text.clone())), Clone::clone;
    ZoneList => Text(String), |text| text.parse(), |zones| (!zones.is_any()).then(|| zones.to_string());
    Option<char> => Text(String),
        |text| text.parse().map(Some).map_err(|_| InvalidInput::new("use one visible ASCII character")),
        |letter| letter.map(String::from);
}

// A row with `in timing` belongs to `Timing`, so `cfg(false)` removes it from `KeyspaceOptions`.
macro_rules! define_options {
    (defaults_for($mode:ident, $replicas:ident); $(
        $(#[doc = $doc:literal])+
        $name:ident $(in $part:ident)?: $type:ty = $default:expr, wire $wire:ident,
        { spec $spec:ty, help($placeholder:literal, $default_text:literal), modes $modes:ident, change $change:ident
          $(, $serde:meta)? }
    )+) => {
        /// The complete options of a keyspace.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct KeyspaceOptions {
            $($(#[cfg(false)] #[$part])? $(#[doc = $doc])+ $(#[$serde])? pub $name: $type,)+
            /// Heartbeat, lease and grace.
            pub timing: Timing,
        }

        /// The heartbeat and lease timers of a group. All replicas of the group must use the same values.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct Timing {
            $($(
                #[doc = concat!("The ", stringify!($part), " option [`KeyspaceSpec::", stringify!($name), "`].")]
                #[serde(with = "millis")]
                pub $name: $type,
            )?)+
        }

        /// The options of a keyspace as users write them. Those that are `None` get their defaults.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct KeyspaceSpec {
            $($(#[doc = $doc])+ pub $name: Option<$spec>,)+
        }

        /// All options.
        pub const OPTIONS: &[KeyspaceOption] = &[$(KeyspaceOption {
            name: stringify!($name),
            help: concat!($($doc),+),
            placeholder: $placeholder,
            default: $default_text,
            modes: OptionModes::$modes,
            change: OptionChange::$change,
            field: |spec| <$type as OptionValue<$spec>>::FIELD(&mut spec.$name),
        }),+];

        impl KeyspaceOptions {
            /// Returns the default options for a mode and a number of replicas.
            #[must_use]
            pub fn of($mode: Mode, $replicas: u32) -> Self {
                Self {
                    $($(#[cfg(false)] #[$part])? $name: $default,)+
                    timing: Timing { $($($name: { let $part = $default; $part },)?)+ },
                }
            }

            /// Returns a spec that gives these options. It omits the defaults of other modes' options.
            #[must_use]
            pub fn spec(&self) -> KeyspaceSpec {
                let defaults = Self::of(self.mode, self.replication_factor);
                let mut spec = KeyspaceSpec::default();
                $(if OptionModes::$modes.contains(self.mode) || self$(.$part)?.$name != defaults$(.$part)?.$name {
                    spec.$name = self$(.$part)?.$name.to_spec();
                })+
                spec
            }

            /// Sets the options that a spec names, without validating them.
            pub(super) fn set(&mut self, spec: &KeyspaceSpec) -> Result<(), OptionsError> {
                $(if let Some(value) = &spec.$name {
                    let parsed = OptionValue::from_spec(value);
                    self$(.$part)?.$name = parsed.map_err(|reason| invalid_value(stringify!($name), reason))?;
                })+
                Ok(())
            }

            /// Copies the options that change in this way.
            pub(super) fn adopt(&mut self, other: &Self, change: OptionChange) {
                $(if OptionChange::$change == change {
                    self$(.$part)?.$name.clone_from(&other$(.$part)?.$name);
                })+
            }
        }

        impl KeyspaceSpec {
            /// Returns the part of the spec that an alter accepts.
            #[must_use]
            pub fn changeable(self) -> Self {
                Self { $($name: if OptionChange::$change == OptionChange::Never { None } else { self.$name },)+ }
            }

            /// Takes the omitted options from another spec.
            pub(super) fn or(self, other: Self) -> Self {
                Self { $($name: self.$name.or(other.$name),)+ }
            }
        }
    };
}

crate::with_keyspace_options!(define_options);

fn is_zero(number: &u64) -> bool {
    *number == 0
}
