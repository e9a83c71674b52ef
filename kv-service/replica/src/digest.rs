//! The default state digest: a serde serializer that hashes a value. Replicas of different releases compare digests, so
//! the algorithm must never change.
//!
//! Like postcard, it ignores type names, field names and integer widths. It also ignores element order in sequences and
//! maps, because serde cannot distinguish a `HashSet` from a `Vec`. It is not a cryptographic hash.
//!
//! The `MODE` parameter selects this default (`UNORDERED`) or one of two other modes. `BYTE_ORDER` hashes the bytes of
//! a byte string in order, like text, and `VARIANTS` only sums enum variant indexes.

use std::any::type_name;
use std::collections::VecDeque;
use std::fmt::Error;

use serde::ser::{self, Serialize, SerializeSeq, Serializer};

/// Hashes a value, ignoring element order in sequences and maps. Returns `None` if serialization fails. See
/// [`Application::state_digest`](super::Application::state_digest).
pub fn digest_of<T: Serialize + ?Sized>(value: &T) -> Option<u64> {
    hash::<UNORDERED, T>(value).map(|digest| digest.value)
}

/// Returns the result of [`digest_of`], and the number of byte strings in the value.
pub(super) fn unordered<T: Serialize>(value: &T) -> Option<(u64, u64)> {
    hash::<UNORDERED, T>(value).map(|digest| (digest.value, digest.byte_strings))
}

/// Like [`digest_of`], but hashes byte strings the same way as a `String`, so byte order matters.
pub(super) fn with_byte_order<T: Serialize>(value: &T) -> Option<u64> {
    hash::<BYTE_ORDER, T>(value).map(|digest| digest.value)
}

/// Hashes the bytes in order.
pub(super) fn of_bytes(bytes: &[u8]) -> u64 {
    let mut digest = Digest::<UNORDERED>::default();
    digest.add_bytes(bytes);
    digest.value
}

/// Sums the indexes of all enum variants in the value. A variant declared after a `#[serde(skip)]` variant decodes as
/// the wrong variant. To detect that, compare the sums before and after a round trip.
pub(super) fn variant_checksum<T: Serialize>(value: &T) -> Option<u64> {
    hash::<VARIANTS, T>(value).map(|digest| digest.value)
}

/// Names a field that `skip_serializing_if` omits from the value, which postcard then cannot decode.
pub(super) fn skipped_field<T: Serialize>(value: &T) -> Option<&'static str> {
    hash::<VARIANTS, T>(value)?.skipped_field
}

const UNORDERED: u8 = 0;
const BYTE_ORDER: u8 = 1;
const VARIANTS: u8 = 2;

fn hash<const MODE: u8, T: Serialize + ?Sized>(value: &T) -> Option<Digest<MODE>> {
    let mut digest = Digest::default();
    value.serialize(&mut digest).ok().map(|()| digest)
}

/// Whether `I` is an ordered collection of bytes.
fn is_byte_string<I>() -> bool {
    [type_name::<&[u8]>(), type_name::<&Vec<u8>>(), type_name::<&VecDeque<u8>>()].contains(&type_name::<I>())
}

#[derive(Default)]
struct Digest<const MODE: u8> {
    value: u64,
    byte_strings: u64,
    skipped_field: Option<&'static str>,
}

impl<const MODE: u8> Digest<MODE> {
    /// One step of SplitMix64.
    const fn add(&mut self, word: u64) -> &mut Self {
        if MODE != VARIANTS {
            let mut mixed = (self.value ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
            mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
            self.value = mixed ^ mixed >> 31;
        }
        self
    }

    fn add_bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        self.add(bytes.len() as u64);
        for word in words {
            self.add(u64::from_le_bytes(*word));
        }
        self.add_partial_word(rest);
    }

    /// Gives the same result as `add_bytes`.
    fn add_as_text(&mut self, bytes: impl Iterator<Item: Serialize>) -> Result<(), Error> {
        let length = bytes.size_hint().0;
        self.add(length as u64);
        let mut word = [0; 8];
        for (position, byte) in bytes.enumerate() {
            postcard::to_slice(&byte, &mut word[position % 8..]).map_err(|_| Error)?;
            if position % 8 == 7 {
                self.add(u64::from_le_bytes(word));
            }
        }
        self.add_partial_word(&word[..length % 8]);
        Ok(())
    }

    fn add_partial_word(&mut self, bytes: &[u8]) {
        self.add(bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));
    }

    fn add_variant(&mut self, position: u32) -> &mut Self {
        if MODE == VARIANTS {
            self.value += u64::from(position);
        }
        self.add(position.into())
    }
}

/// Hashes a collection independently of order, using the element count and the sum of the element digests.
struct Unordered<'a, const MODE: u8> {
    parent: &'a mut Digest<MODE>,
    element: Digest<MODE>,
    sum: u64,
    count: u64,
}

impl<const MODE: u8> Unordered<'_, MODE> {
    fn end_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(&mut self.element)?;
        self.sum = self.sum.wrapping_add(std::mem::take(&mut self.element.value));
        self.count += 1;
        Ok(())
    }
}

impl<const MODE: u8> SerializeSeq for Unordered<'_, MODE> {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.end_element(value)
    }

    fn end(self) -> Result<(), Error> {
        self.parent.byte_strings += self.element.byte_strings;
        if MODE == VARIANTS {
            self.parent.value += self.sum;
            self.parent.skipped_field = self.parent.skipped_field.or(self.element.skipped_field);
        }
        self.parent.add(self.count).add(self.sum);
        Ok(())
    }
}

impl<const MODE: u8> ser::SerializeMap for Unordered<'_, MODE> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        key.serialize(&mut self.element)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.end_element(value)
    }

    fn end(self) -> Result<(), Error> {
        SerializeSeq::end(self)
    }
}

/// Implements the traits for values whose fields have a fixed order.
macro_rules! ordered {
    ($($kind:ident :: $method:ident ($($name:ty)?)),*) => {$(
        impl<const MODE: u8> ser::$kind for &mut Digest<MODE> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? value: &T) -> Result<(), Error> {
                value.serialize(&mut **self)
            }

            $(fn skip_field(&mut self, name: $name) -> Result<(), Error> {
                self.skipped_field = Some(name);
                Ok(())
            })?

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

ordered!(
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(&'static str),
    SerializeStructVariant::serialize_field(&'static str)
);

/// Implements the methods for numbers that are hashed as a wider type.
macro_rules! widened {
    ($($method:ident($narrow:ty) as $wide:ident),*) => {$(
        fn $method(self, value: $narrow) -> Result<(), Error> {
            self.$wide(value.into())
        }
    )*};
}

impl<'a, const MODE: u8> Serializer for &'a mut Digest<MODE> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Unordered<'a, MODE>;
    type SerializeMap = Unordered<'a, MODE>;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    widened!(
        serialize_bool(bool) as serialize_u128,
        serialize_char(char) as serialize_u128,
        serialize_u8(u8) as serialize_u128,
        serialize_u16(u16) as serialize_u128,
        serialize_u32(u32) as serialize_u128,
        serialize_u64(u64) as serialize_u128,
        serialize_i8(i8) as serialize_i128,
        serialize_i16(i16) as serialize_i128,
        serialize_i32(i32) as serialize_i128,
        serialize_i64(i64) as serialize_i128,
        serialize_f32(f32) as serialize_f64
    );

    #[inline]
    fn serialize_u128(self, value: u128) -> Result<(), Error> {
        self.add(value as u64);
        if value >> 64 != 0 {
            self.add((value >> 64) as u64);
        }
        Ok(())
    }

    #[inline]
    fn serialize_i128(self, value: i128) -> Result<(), Error> {
        self.serialize_u128((value << 1 ^ value >> 127).cast_unsigned())
    }

    /// Normalizes NaN, whose bit pattern differs between CPU architectures.
    fn serialize_f64(self, value: f64) -> Result<(), Error> {
        self.serialize_u64(if value.is_nan() { u64::MAX } else { value.to_bits() })
    }

    fn serialize_str(self, text: &str) -> Result<(), Error> {
        self.add_bytes(text.as_bytes());
        Ok(())
    }

    /// Hashes `Bytes` like `Vec<u8>`. They encode identically, so applications may swap them without a version bump.
    fn serialize_bytes(self, bytes: &[u8]) -> Result<(), Error> {
        self.collect_seq(bytes)
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.serialize_u8(0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self.add(1))
    }

    fn serialize_unit(self) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &str) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_unit_variant(self, _: &str, variant: u32, _: &str) -> Result<(), Error> {
        self.add_variant(variant);
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        variant: u32,
        _: &str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.add_variant(variant))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Unordered<'a, MODE>, Error> {
        Ok(Unordered { parent: self, element: Digest::default(), sum: 0, count: 0 })
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<(), Error> {
        if is_byte_string::<I>() {
            self.byte_strings += 1;
            match MODE {
                BYTE_ORDER => return self.add_as_text(items.into_iter()),
                VARIANTS => return Ok(()),
                _ => {}
            }
        }
        let mut sequence = self.serialize_seq(None)?;
        items.into_iter().try_for_each(|item| sequence.end_element(&item))?;
        sequence.end()
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Unordered<'a, MODE>, Error> {
        self.serialize_seq(length)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_variant(self, _: &str, variant: u32, _: &str, _: usize) -> Result<Self, Error> {
        Ok(self.add_variant(variant))
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_struct_variant(self, _: &str, variant: u32, _: &str, _: usize) -> Result<Self, Error> {
        Ok(self.add_variant(variant))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

    use super::*;

    #[test]
    fn the_digest_never_changes() {
        assert_eq!(
            digest_of(&(Some(-3_i8), "more than a word", vec![(1.5_f32, u128::MAX)], Err::<(), _>('x'))),
            Some(9_869_756_996_523_565_683)
        );
    }

    #[test]
    fn hash_maps_and_sets_have_the_digest_of_ordered_ones() {
        let hashed: HashMap<u32, HashSet<u16>> =
            (0..50).map(|key| (key.into(), (0..key).collect())).collect();
        let ordered: BTreeMap<u64, BTreeSet<u64>> = (0..50).map(|key| (key, (0..key).collect())).collect();
        assert_eq!(digest_of(&hashed), digest_of(&ordered));
        assert_eq!(digest_of(&std::ffi::CString::new("text").unwrap()), digest_of(&b"text".to_vec()));
    }

    #[test]
    fn byte_order_matters_in_byte_strings_but_not_in_sets() {
        let text = |bytes: &[u8]| with_byte_order(&BTreeMap::from([(1, bytes)]));
        assert_ne!(text(b"19"), text(b"91"));
        for length in 0..20 {
            let string = &"nineteen characters"[..length];
            assert_eq!(text(string.as_bytes()), digest_of(&BTreeMap::from([(1, string)])));
        }
        assert_eq!(text(b"19"), with_byte_order(&[(1, VecDeque::from(*b"19"))].to_vec()));
        assert_eq!(digest_of(&b"19".to_vec()), digest_of(&b"91".to_vec()));
        let set = || with_byte_order(&(0..=u8::MAX).collect::<HashSet<_>>());
        assert_eq!(set(), set());
    }

    #[test]
    fn elements_that_move_or_repeat_change_the_digest() {
        let states = [
            vec![("a", vec![1]), ("b", vec![2])],
            vec![("a", vec![2]), ("b", vec![1])],
            vec![("a", vec![1, 2]), ("b", vec![])],
            vec![("a", vec![0, 3]), ("b", vec![])],
            vec![("a", vec![1, 1, 1, 2]), ("b", vec![])],
            vec![("a\0", vec![1]), ("b", vec![2])],
            vec![("", vec![])],
            vec![],
        ];
        assert_eq!(states.iter().map(digest_of).collect::<BTreeSet<_>>().len(), states.len());
    }
}
