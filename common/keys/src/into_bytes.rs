//! Lets callers pass text or bytes as keys and values.

use bytes::Bytes;

/// Types that can be used as a key or value: text or bytes. A key can also be a [tuple](crate::TupleKey).
#[diagnostic::on_unimplemented(
    note = "use text, bytes, or a tuple key such as `(\"order\", 7)`; other values need a codec"
)]
pub trait IntoBytes {
    /// Converts this to bytes.
    fn into_bytes(self) -> Bytes;
}

/// Implements [`IntoBytes`] for types that own their bytes, and for types that borrow them.
macro_rules! into_bytes {
    (moved: $($owned:ty),*; copied: $($copied:ty),*) => {
        $(impl IntoBytes for $owned {
            fn into_bytes(self) -> Bytes {
                self.into()
            }
        })*
        $(impl IntoBytes for $copied {
            fn into_bytes(self) -> Bytes {
                Bytes::copy_from_slice(self.as_ref())
            }
        })*
    };
}
into_bytes!(moved: Bytes, Vec<u8>, String; copied: &str, &[u8], &String, &Vec<u8>);

impl IntoBytes for &Bytes {
    fn into_bytes(self) -> Bytes {
        self.clone()
    }
}

impl<const N: usize> IntoBytes for &[u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}
