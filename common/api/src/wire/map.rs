//! Conversions of the keyspaces in the cluster map and of their options, for the `Admin` service.
//!
//! Options have two forms. [`KeyspaceOptions`] are complete, and servers report them. A [`KeyspaceSpec`] has only what
//! a user has set, and the server that receives it validates it. In the complete form, an empty text means "not set".

use super::leaderless::conflicts;
use super::types::{fsync, millis, mode};
use super::{Malformed, v1};
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceOptions, KeyspaceSpec, ZoneList};
use fulcrum_types::{Conflicts, Fsync, Level, Mode};
use std::time::Duration;

/// Converts the value of an option to its field in a message, and back.
trait WireValue<Wire>: Sized {
    fn into_wire(self) -> Wire;

    fn from_wire(wire: Wire) -> Result<Self, Malformed>;
}

impl<T> WireValue<T> for T {
    fn into_wire(self) -> T {
        self
    }

    fn from_wire(wire: T) -> Result<T, Malformed> {
        Ok(wire)
    }
}

macro_rules! wire_values {
    ($($type:ty => $wire:ty, $into_wire:expr, $from_wire:expr;)+) => {$(
        impl WireValue<$wire> for $type {
            fn into_wire(self) -> $wire {
                let convert: fn(Self) -> $wire = $into_wire;
                convert(self)
            }

            fn from_wire(wire: $wire) -> Result<Self, Malformed> {
                let convert: fn($wire) -> Result<Self, Malformed> = $from_wire;
                convert(wire)
            }
        }
    )+};
}

wire_values! {
    Duration => u64, millis, |ms| Ok(Duration::from_millis(ms));
    Mode => i32, |mode| v1::Mode::from(mode).into(), mode;
    Fsync => i32, |fsync| v1::Fsync::from(fsync).into(), fsync;
    Conflicts => i32, |conflicts| v1::Conflicts::from(conflicts).into(), conflicts;
    Option<char> => String, String::from_iter, |text| Ok(text.chars().next());
    Option<String> => String, Option::unwrap_or_default, |text| Ok((!text.is_empty()).then_some(text));
    ZoneList => String, |zones| zones.to_string(), |text| text.parse().map_err(|_| Malformed("zones is invalid".into()));
    Level => Option<v1::Consistency>,
        |level| Some(level.into()),
        |level| level.ok_or_else(|| Malformed::missing("default_level"))?.try_into();
}

macro_rules! convert_options {
    (defaults_for $arguments:tt; $(
        $(#[$doc:meta])+ $name:ident $(in $part:ident)?: $type:ty = $default:expr, wire $wire:ident, $rest:tt
    )+) => {
        impl From<&KeyspaceOptions> for v1::KeyspaceOptions {
            fn from(options: &KeyspaceOptions) -> Self {
                let owned = options.clone();
                let mut wire = Self { $($wire: owned$(.$part)?.$name.into_wire(),)+ };
                if options.mode.is_ordered() {
                    wire.set_conflicts(v1::Conflicts::Unspecified);
                }
                wire
            }
        }

        impl TryFrom<v1::KeyspaceOptions> for KeyspaceOptions {
            type Error = Malformed;

            fn try_from(wire: v1::KeyspaceOptions) -> Result<Self, Malformed> {
                let mut options = Self::default();
                $(options$(.$part)?.$name = WireValue::from_wire(wire.$wire)?;)+
                Ok(options)
            }
        }

        impl From<KeyspaceSpec> for v1::KeyspaceSpec {
            fn from(spec: KeyspaceSpec) -> Self {
                Self { $($wire: spec.$name.map(WireValue::into_wire),)+ }
            }
        }

        /// A spec has only numbers, flags and texts, so no conversion fails.
        impl From<v1::KeyspaceSpec> for KeyspaceSpec {
            fn from(wire: v1::KeyspaceSpec) -> Self {
                Self { $($name: wire.$wire.and_then(|value| WireValue::from_wire(value).ok()),)+ }
            }
        }
    };
}

fulcrum_cluster::with_keyspace_options!(convert_options);

/// Sets every option that applies to the mode.
impl From<&KeyspaceOptions> for v1::KeyspaceSpec {
    fn from(options: &KeyspaceOptions) -> Self {
        options.spec().into()
    }
}

/// Converts a keyspace for operators.
#[must_use]
pub fn keyspace_to_wire(keyspace: &Keyspace, groups: impl Iterator<Item = fulcrum_types::GroupId>) -> v1::Keyspace {
    v1::Keyspace {
        id: keyspace.id.0,
        name: keyspace.name.clone(),
        options: Some((&keyspace.options).into()),
        groups: groups.map(|group| group.0).collect(),
        dropping: keyspace.dropping,
        becoming: keyspace.alteration.becoming.as_ref().map(Into::into),
        target_groups: keyspace.scaling.target,
        may_repeat_puts: keyspace.options.recognises_late_attempts(),
        may_repeat_increments: keyspace.options.may_repeat_increments(),
    }
}
