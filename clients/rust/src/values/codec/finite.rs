//! Finds NaN and infinities in a value. `serde_json` would write them as `null`, and has no option to reject them.

use serde::ser::{self, Error as _, Serialize};
use serde_json::{Error, Result};

/// A serializer without output, which fails at a float that is not finite.
pub(super) struct FiniteCheck;

/// Defines methods that ignore their arguments, and return `$result`.
macro_rules! accept {
    ($result:expr => $output:ty: $($method:ident($($argument:ty),*)),* $(,)?) => {
        $(fn $method(self $(, _: $argument)*) -> Result<$output> {
            Ok($result)
        })*
    };
}

/// Defines methods that check their last argument.
macro_rules! check_content {
    ($receiver:ty: $($method:ident($($argument:ty),*)),*) => {
        $(fn $method<T: Serialize + ?Sized>(self: $receiver, $(_: $argument,)* content: &T) -> Result<()> {
            content.serialize(FiniteCheck)
        })*
    };
}

type Name = &'static str;

impl ser::Serializer for FiniteCheck {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f32(self, float: f32) -> Result<()> {
        self.serialize_f64(float.into())
    }

    fn serialize_f64(self, float: f64) -> Result<()> {
        if float.is_finite() { Ok(()) } else { Err(Error::custom(format!("JSON has no number {float}"))) }
    }

    accept!(() => ():
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64), serialize_i128(i128),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64), serialize_u128(u128),
        serialize_bool(bool), serialize_char(char), serialize_str(&str), serialize_bytes(&[u8]),
        serialize_none(), serialize_unit(), serialize_unit_struct(Name), serialize_unit_variant(Name, u32, Name),
    );
    accept!(FiniteCheck => Self:
        serialize_seq(Option<usize>), serialize_map(Option<usize>), serialize_tuple(usize),
        serialize_tuple_struct(Name, usize), serialize_tuple_variant(Name, u32, Name, usize),
        serialize_struct(Name, usize), serialize_struct_variant(Name, u32, Name, usize),
    );
    check_content!(Self: serialize_some(), serialize_newtype_struct(Name), serialize_newtype_variant(Name, u32, Name));
}

/// Implements the traits for the members of collections.
macro_rules! check_members {
    ($($collection:ident: $($method:ident($($argument:ty)?)),*;)*) => {
        $(impl ser::$collection for FiniteCheck {
            type Ok = ();
            type Error = Error;

            check_content!(&mut Self: $($method($($argument)?)),*);
            accept!(() => (): end());
        })*
    };
}

check_members! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key(), serialize_value();
    SerializeStruct: serialize_field(Name);
    SerializeStructVariant: serialize_field(Name);
}
