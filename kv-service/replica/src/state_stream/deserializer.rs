//! Decodes postcard's format from a stream.
//!
//! postcard's deserializer borrows every string, byte buffer and float from its input until the whole value is decoded. On
//! a stream, that would keep most of the encoding in memory beside the state. This deserializer reads the owned forms of
//! those types from the stream's buffer instead. It must therefore also drive the types that contain others, and leaves
//! the rest to postcard.

use std::cell::OnceCell;
use std::convert::Infallible;

use postcard::de_flavors::Flavor;
use postcard::{DecodeError, DeserializerError, UnexpectedEnd};
use serde::Deserialize;
use serde::de::value::U32Deserializer;
use serde::de::{DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};

use super::StateReader;

type Error = DeserializerError<UnexpectedEnd, Infallible>;

type Names = &'static [&'static str];

pub(super) struct Source<'de, 'a> {
    state: &'de mut StateReader<'a>,
    /// The arena's last node, where new buffers are appended.
    arena: &'de BorrowArena,
}

/// A linked list of buffers that keeps borrowed bytes alive until the whole state is decoded. Owned types such as
/// `String` and `Vec` do not use it.
#[derive(Default)]
pub(super) struct BorrowArena {
    bytes: Box<[u8]>,
    next: OnceCell<Box<Self>>,
}

impl Drop for BorrowArena {
    /// Drops iteratively, because recursing through a long list would overflow the stack.
    fn drop(&mut self) {
        while let Some(mut next) = self.next.take() {
            self.next = std::mem::take(&mut next.next);
        }
    }
}

impl<'de, 'a> Source<'de, 'a> {
    pub(super) const fn new(state: &'de mut StateReader<'a>, arena: &'de BorrowArena) -> Self {
        Self { state, arena }
    }

    #[inline]
    fn take(&mut self, count: usize) -> Result<&[u8], Error> {
        Ok(self.state.take(count).map_err(DecodeError::Pop)?)
    }

    #[inline]
    fn take_bytes(&mut self) -> Result<&[u8], Error> {
        let length = usize::deserialize(&mut *self)?;
        self.take(length)
    }

    #[inline]
    fn take_text(&mut self) -> Result<&str, Error> {
        Ok(str::from_utf8(self.take_bytes()?).map_err(|_| DecodeError::BadUtf8)?)
    }
}

impl<'de> Flavor<'de> for Source<'de, '_> {
    type Remainder = ();
    type PopError = UnexpectedEnd;
    type FinalizeError = Infallible;

    #[inline]
    fn pop(&mut self) -> Result<u8, UnexpectedEnd> {
        self.state.take(1).map(|bytes| bytes[0])
    }

    fn try_take_n(&mut self, count: usize) -> Result<&'de [u8], UnexpectedEnd> {
        let bytes = self.state.take(count)?.into();
        self.arena = self.arena.next.get_or_init(|| Box::new(BorrowArena { bytes, next: OnceCell::new() }));
        Ok(&self.arena.bytes)
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

macro_rules! leave_to_postcard {
    ($($method:ident)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            postcard::Deserializer::from_flavor(self).$method(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Source<'de, '_> {
    type Error = Error;

    leave_to_postcard! {
        deserialize_bool deserialize_unit deserialize_str deserialize_bytes
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_any deserialize_identifier deserialize_ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f32(postcard::from_bytes(self.take(size_of::<f32>())?)?)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f64(postcard::from_bytes(self.take(size_of::<f64>())?)?)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_char(self.take_text()?.parse().map_err(|_| DecodeError::BadChar)?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.take_text()?)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(self.take_bytes()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match Option::<()>::deserialize(&mut postcard::Deserializer::from_flavor(&mut *self))? {
            Some(()) => visitor.visit_some(self),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let length = usize::deserialize(&mut *self)?;
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements { source: self, remaining: length })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let remaining = usize::deserialize(&mut *self)?;
        visitor.visit_map(Elements { source: self, remaining })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_enum(self)
    }
}

/// The elements of a sequence, or the entries of a map.
struct Elements<'s, 'de, 'a> {
    source: &'s mut Source<'de, 'a>,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de, '_> {
    type Error = Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        seed.deserialize(&mut *self.source).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.source)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.remaining)
    }
}

impl<'de> EnumAccess<'de> for &mut Source<'de, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let index = u32::deserialize(&mut *self)?;
        Ok((seed.deserialize(U32Deserializer::<Error>::new(index))?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Source<'de, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::CString;
    use std::net::Ipv4Addr;

    use serde::Serialize;

    use super::*;

    #[derive(Debug, Serialize, Deserialize)]
    struct Unit;

    #[derive(Debug, Serialize, Deserialize)]
    struct Newtype(String);

    #[derive(Debug, Serialize, Deserialize)]
    struct Pair(f32, char);

    #[derive(Debug, Serialize, Deserialize)]
    enum Variant {
        Unit,
        Newtype(Newtype),
        Tuple(Unit, Pair),
        Struct { bytes: CString, number: f64 },
    }

    #[derive(Debug, Serialize, Deserialize)]
    struct Everything {
        signed: (i8, i16, i32, i64, i128),
        unsigned: (u8, u16, u32, u64, u128, bool, ()),
        compact: Ipv4Addr,
        nested: BTreeMap<String, Vec<Option<Variant>>>,
    }

    fn encoded() -> Vec<u8> {
        let variants = vec![
            None,
            Some(Variant::Unit),
            Some(Variant::Newtype(Newtype("text".to_owned()))),
            Some(Variant::Tuple(Unit, Pair(1.5, 'é'))),
            Some(Variant::Struct { bytes: c"bytes".to_owned(), number: -2.25 }),
        ];
        let value = Everything {
            signed: (-1, -300, i32::MIN, i64::MAX, i128::MIN),
            unsigned: (200, 300, u32::MAX, 1, u128::MAX, true, ()),
            compact: Ipv4Addr::LOCALHOST,
            nested: BTreeMap::from([("a".to_owned(), variants), ("b".to_owned(), Vec::new())]),
        };
        postcard::to_vec(&value).unwrap()
    }

    fn stream(mut bytes: &[u8], arena: &BorrowArena) -> Option<Everything> {
        Everything::deserialize(&mut Source::new(&mut StateReader::new(&mut bytes), arena)).ok()
    }

    #[test]
    fn owned_types_keep_none_of_the_encoding() {
        let arena = BorrowArena::default();
        assert!(stream(&encoded(), &arena).is_some());
        assert!(arena.next.get().is_none());
    }

    #[test]
    fn every_truncation_and_changed_byte_decodes_as_in_postcard() {
        let valid = encoded();
        let mut inputs = Vec::from_iter((0..=valid.len()).map(|length| valid[..length].to_vec()));
        for position in 0..valid.len() {
            for byte in 0..=u8::MAX {
                let mut changed = valid.clone();
                changed[position] = byte;
                inputs.push(changed);
            }
        }
        for bytes in inputs {
            let expected = postcard::from_bytes::<Everything>(&bytes).ok();
            let streamed = stream(&bytes, &BorrowArena::default());
            assert_eq!(format!("{streamed:?}"), format!("{expected:?}"), "{bytes:?}");
        }
    }
}
