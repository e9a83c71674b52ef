//! A fake serde `Deserializer` that discovers what a type expects at one position, such as a nested field.
//!
//! A *probe* follows one path into the type, records which `deserialize_*` method is called there, and aborts with an
//! error. It needs valid values only to get past the earlier elements of a tuple, for which it tries a few samples.

use std::any::type_name;
use std::cell::Cell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use serde::de::value::{Error, StrDeserializer, U64Deserializer};
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

use super::{Kind, panics};

/// The sample string and bytes for each attempt, chosen so that dates, URLs and UUIDs each accept at least one.
const SAMPLES: [(&str, &[u8]); 4] =
    [("1", &[]), ("1", &[1; 16]), ("2000-01-01", &[1; 32]), ("http://localhost/", &[])];

/// These limits bound the samples for recursive enums and large arrays.
const MAX_SAMPLE_DEPTH: u32 = 24;
const MAX_SAMPLES: u32 = 500;

/// Identifies a type, so that recursive types can be detected.
pub(super) type VisitorName = &'static str;

/// A probe's result: the kind of value that the type asked the deserializer for.
pub(super) enum Expected {
    Leaf(Kind),
    Bool,
    Bytes,
    Tuple(usize),
    Array(usize),
    Struct(&'static [&'static str]),
    Option(VisitorName),
    Sequence(VisitorName),
    Map(VisitorName),
    Enum(VisitorName, &'static [&'static str]),
    /// An opaque id for the field or variant that a name resolves to. Aliases share an id.
    Member(u64),
}

/// Returns what `T` expects at `path`, a list of field, element or variant indexes (in a map, 0 is the key and 1 the
/// value). If `name` is given, resolves that field or variant name in the struct or enum at `path` instead.
pub(super) fn expected_at<T: DeserializeOwned>(path: &[usize], name: Option<&str>) -> Expected {
    let try_sample = |number| {
        let attempt = Attempt { number, name, samples: Cell::new(0), result: Cell::new(None) };
        let probe = Probe { goal: Goal::Path(path), attempt: &attempt };
        // Ignore panics: the application's conversions may legitimately panic on a made-up sample.
        panics::suppress(|| drop(T::deserialize(probe)));
        attempt.result.into_inner()
    };
    (0..SAMPLES.len()).find_map(try_sample).unwrap_or(Expected::Leaf(Kind::Unknown))
}

struct Attempt<'a> {
    number: usize,
    name: Option<&'a str>,
    samples: Cell<u32>,
    /// The result. It is not carried in the error, because a `Deserialize` implementation may replace the error.
    result: Cell<Option<Expected>>,
}

#[derive(Clone, Copy)]
enum Goal<'a> {
    Path(&'a [usize]),
    /// Produce a sample value for the type named `value_type`.
    Sample {
        depth: u32,
        value_type: &'static str,
    },
}

#[derive(Clone, Copy)]
struct Probe<'a> {
    goal: Goal<'a>,
    attempt: &'a Attempt<'a>,
}

/// Whether a type and its parameters come from the standard library.
fn is_standard(name: &str) -> bool {
    let is_foreign = |part: &str| {
        part.split_once("::").is_some_and(|(library, _)| !["core", "alloc", "std"].contains(&library))
    };
    !name.split(['<', '(', '[', ' ']).any(is_foreign)
}

fn abort_probe() -> Error {
    de::Error::custom("the probe ends here")
}

impl<'a> Probe<'a> {
    fn report(self, found: Expected) -> Error {
        let first = self.attempt.result.take();
        self.attempt.result.set(first.or(Some(found)));
        abort_probe()
    }

    /// Handles a value with no children. Returns `Ok` if the caller should supply a sample.
    fn leaf(self, found: Expected) -> Result<(), Error> {
        self.enter(found)?.map_or(Ok(()), |_| Err(abort_probe()))
    }

    /// Descends one step, returning the child's index and probe, or `None` if the caller should supply a sample.
    fn enter(self, found: Expected) -> Result<Option<(usize, Self)>, Error> {
        match self.goal {
            Goal::Path([]) => Err(self.report(found)),
            Goal::Path([step, rest @ ..]) => Ok(Some((*step, Self { goal: Goal::Path(rest), ..self }))),
            Goal::Sample { depth: MAX_SAMPLE_DEPTH.., .. } => Err(abort_probe()),
            Goal::Sample { .. } => Ok(None),
        }
    }

    /// Deserializes `seed`, either by continuing along the path or by supplying a sample.
    fn feed<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        match self.goal {
            Goal::Path(_) => seed.deserialize(self),
            Goal::Sample { .. } => self.sample(seed),
        }
    }

    fn sample<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        let value_type = type_name::<S::Value>();
        let count = self.attempt.samples.replace(self.attempt.samples.get() + 1);
        // With `panic = "abort"`, sample only standard library types, since a panic would kill the process.
        if count >= MAX_SAMPLES || cfg!(panic = "abort") && !is_standard(value_type) {
            return Err(abort_probe());
        }
        let depth = if let Goal::Sample { depth, .. } = self.goal { depth + 1 } else { 0 };
        seed.deserialize(Self { goal: Goal::Sample { depth, value_type }, ..self })
    }

    /// Returns the sample string and bytes. Aborts the probe if an application type would convert the decoded string
    /// (as with `serde(try_from)`), because such conversions often panic on a sample.
    fn sample_text<'de, V: Visitor<'de>>(
        self,
        found: Expected,
    ) -> Result<(&'static str, &'static [u8]), Error> {
        self.leaf(found)?;
        match self.goal {
            Goal::Sample { value_type, .. }
                if value_type == type_name::<V::Value>() || is_standard(value_type) =>
            {
                Ok(SAMPLES[self.attempt.number])
            }
            _ => Err(abort_probe()),
        }
    }

    /// Returns the name lookup to perform, if this is the struct or enum that it targets.
    fn name_lookup(self) -> Option<SingleMember<'a>> {
        let name = self.attempt.name.filter(|_| matches!(self.goal, Goal::Path([])))?;
        Some(SingleMember { key: Some(Key::Name(name)), inner: self })
    }

    const fn elements(self, samples: usize, target: Option<Self>) -> Elements<'a> {
        Elements { outer: self, samples, target }
    }
}

/// Implements the methods for integers and floats.
macro_rules! numbers {
    ($($method:ident $visit:ident $sample:literal $kind:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.leaf(Expected::Leaf($kind))?;
            visitor.$visit($sample)
        }
    )*};
}

const fn integer(is_signed: bool, bits: u8) -> Kind {
    Kind::Integer { is_signed, bits }
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    numbers! {
        deserialize_u8 visit_u8 1 integer(false, 8);
        deserialize_u16 visit_u16 1 integer(false, 16);
        deserialize_u32 visit_u32 1 integer(false, 32);
        deserialize_u64 visit_u64 1 integer(false, 64);
        deserialize_u128 visit_u128 1 integer(false, 128);
        deserialize_i8 visit_i8 1 integer(true, 8);
        deserialize_i16 visit_i16 1 integer(true, 16);
        deserialize_i32 visit_i32 1 integer(true, 32);
        deserialize_i64 visit_i64 1 integer(true, 64);
        deserialize_i128 visit_i128 1 integer(true, 128);
        deserialize_f32 visit_f32 1.0 Kind::Float { bits: 32 };
        deserialize_f64 visit_f64 1.0 Kind::Float { bits: 64 };
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.leaf(Expected::Bool)?;
        visitor.visit_bool(false)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.leaf(Expected::Leaf(Kind::Text))?;
        visitor.visit_char('1')
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(self.sample_text::<V>(Expected::Leaf(Kind::Text))?.0)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_bytes(self.sample_text::<V>(Expected::Bytes)?.1)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.leaf(Expected::Tuple(0))?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        // A derived visitor also accepts a one-element sequence. Use that form, so that `sample` learns the inner
        // type's name.
        match self.goal {
            Goal::Sample { .. } if type_name::<V>().contains("__Visitor") => {
                visitor.visit_seq(self.elements(1, None))
            }
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.enter(Expected::Option(type_name::<V>()))? {
            Some((_, inner)) => visitor.visit_some(inner),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let step = self.enter(Expected::Sequence(type_name::<V>()))?;
        visitor.visit_seq(self.elements(0, step.map(|(_, inner)| inner)))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        let is_array = type_name::<V::Value>().starts_with('[');
        visitor.visit_seq(
            match self.enter(if is_array { Expected::Array(length) } else { Expected::Tuple(length) })? {
                Some((position, inner)) => self.elements(position, Some(inner)),
                None => self.elements(length, None),
            },
        )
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
        visitor.visit_map(match self.enter(Expected::Map(type_name::<V>()))? {
            Some((position, inner)) => self.elements(position, Some(inner)),
            None => self.elements(0, None),
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let Some(name_lookup) = self.name_lookup() {
            return visitor.visit_map(name_lookup);
        }
        match self.enter(Expected::Struct(names))? {
            // The first attempt supplies only the target field, which is enough for a derived visitor. Later attempts
            // supply the fields in order, as a hand-written visitor may require.
            Some((position, inner)) if self.attempt.number == 0 => {
                visitor.visit_map(SingleMember { key: Some(Key::Position(position)), inner })
            }
            Some((position, inner)) => visitor.visit_seq(self.elements(position, Some(inner))),
            None => visitor.visit_seq(self.elements(names.len(), None)),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let Some(name_lookup) = self.name_lookup() {
            return visitor.visit_enum(name_lookup);
        }
        let step = self.enter(Expected::Enum(type_name::<V>(), names))?;
        let (position, inner) = step.unwrap_or((self.attempt.number % names.len().max(1), self));
        visitor.visit_enum(SingleMember { key: Some(Key::Position(position)), inner })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(abort_probe())
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(abort_probe())
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(abort_probe())
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Yields `samples` filler elements, followed by the element being probed.
struct Elements<'a> {
    outer: Probe<'a>,
    samples: usize,
    target: Option<Probe<'a>>,
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        if self.samples > 0 {
            self.samples -= 1;
            return self.outer.sample(seed).map(Some);
        }
        self.target.take().map(|target| seed.deserialize(target)).transpose()
    }
}

impl<'de> MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.next_element_seed(seed)?.ok_or_else(abort_probe)
    }

    /// Most maps request the key and value together, so the value can be probed without a sample key.
    fn next_entry_seed<K: DeserializeSeed<'de>, S: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: S,
    ) -> Result<Option<(K::Value, S::Value)>, Error> {
        match self.target.take() {
            None => Ok(None),
            Some(target) if self.samples == 0 => key.deserialize(target).and(Err(abort_probe())),
            Some(target) => value.deserialize(target).and(Err(abort_probe())),
        }
    }
}

enum Key<'a> {
    Position(usize),
    Name(&'a str),
}

/// One field of a struct, or one variant of an enum.
struct SingleMember<'a> {
    /// Taken on first use, so that a visitor that ignores errors cannot read it again.
    key: Option<Key<'a>>,
    inner: Probe<'a>,
}

impl SingleMember<'_> {
    fn key<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        match self.key.take().ok_or_else(abort_probe)? {
            Key::Position(position) => seed.deserialize(U64Deserializer::new(position as u64)),
            // Only a derived `Deserialize` lists aliases. It resolves each name to a variant of its `__Field` enum, so
            // the discriminant identifies the member.
            Key::Name(name) if type_name::<S::Value>().contains("__Field") => {
                let member = std::mem::discriminant(&seed.deserialize(StrDeserializer::<Error>::new(name))?);
                let number = BuildHasherDefault::<DefaultHasher>::default().hash_one(member);
                Err(self.inner.report(Expected::Member(number)))
            }
            Key::Name(_) => Err(abort_probe()),
        }
    }
}

impl<'de> MapAccess<'de> for SingleMember<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.key(seed).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.inner.feed(seed)
    }
}

impl<'de, 'a> EnumAccess<'de> for SingleMember<'a> {
    type Error = Error;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Result<(S::Value, Probe<'a>), Error> {
        Ok((self.key(seed)?, self.inner))
    }
}

impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.leaf(Expected::Tuple(0))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.feed(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct("", names, visitor)
    }
}
