//! Discovers the serialized structure (shape) of a type, with a serde deserializer that supplies made-up values and records what the type
//! asks for.
//!
//! A shape maps paths such as `request.Get.names[]` to descriptions such as `string` or `enum {Get, Put}`. It has no type names.
//! Unlike serde-reflection, this reaches every variant of nested private enums, and allows two types with one name.
//! Recursive types, `flatten` and untagged enums cannot be traced.

use std::collections::{BTreeMap, VecDeque};

use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer as _, Visitor};

pub(crate) type Shape = BTreeMap<String, String>;

/// Tried in order for types that parse their string.
const STRINGS: [&str; 4] = [
    "text",
    "2026-01-02T03:04:05.000000006Z",
    "192.0.2.1",
    "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
];
/// Anything longer is taken for an array, whose elements share one path.
const TUPLE_LENGTH_MAX: usize = 11;
/// Only a recursive type has a longer path.
const PATH_BYTES_MAX: usize = 400;

/// Returns the shape of `T` below `root`, and values that together contain every enum variant.
pub(crate) fn trace<T: DeserializeOwned>(root: &str, human_readable: bool) -> (Shape, Vec<T>) {
    let mut state = State { human_readable, ..State::default() };
    let mut values = Vec::new();
    loop {
        state.counter = 0;
        match T::deserialize(Tracer { state: &mut state, path: root.to_owned() }) {
            Ok(value) => {
                values.push(value);
                let Some(next) = state.pending.pop_front() else { return (state.shape, values) };
                state.variants = next;
            }
            Err(error) => {
                let tried = state.strings.entry(state.last_path.clone()).or_default();
                *tried += 1;
                assert!(*tried < STRINGS.len(), "cannot trace {}: {error}", state.last_path);
            }
        }
    }
}

#[derive(Default)]
struct State {
    human_readable: bool,
    shape: Shape,
    /// The variant to take at each path in this pass; the first by default.
    variants: BTreeMap<String, usize>,
    /// The variants of the remaining passes.
    pending: VecDeque<BTreeMap<String, usize>>,
    /// Indexes into [`STRINGS`], by path.
    strings: BTreeMap<String, usize>,
    last_path: String,
    /// Gives adjacent numbers different values.
    counter: u8,
}

struct Tracer<'a> {
    state: &'a mut State,
    path: String,
}

impl<'a> Tracer<'a> {
    /// Returns whether the path is new.
    fn record(&mut self, description: &str) -> bool {
        assert!(self.path.len() < PATH_BYTES_MAX, "cannot trace a recursive type: {}", self.path);
        self.state.last_path.clone_from(&self.path);
        self.state.counter = self.state.counter % 100 + 1;
        self.state.shape.insert(self.path.clone(), description.to_owned()).is_none()
    }

    fn children(self, suffixes: impl IntoIterator<Item = impl AsRef<str>>) -> Children<'a> {
        let paths = suffixes.into_iter().map(|it| format!("{}{}", self.path, it.as_ref()));
        Children { paths: paths.collect(), state: self.state }
    }
}

/// Defines deserializer methods; they all take a visitor last and return its value.
macro_rules! methods {
    ($this:ident, $visitor:ident; $($name:ident($($argument:tt: $kind:ty),*) $body:block)*) => {$(
        #[allow(unused_mut)]
        fn $name<V: Visitor<'de>>(mut $this, $($argument: $kind,)* $visitor: V) -> Result<V::Value, Error> $body
    )*};
}

/// Values near the maximum exercise the full width of a variable-length integer.
macro_rules! integers {
    ($($name:ident $visit:ident $kind:ident),*) => {methods! { self, visitor; $($name() {
        self.record(stringify!($kind));
        visitor.$visit($kind::MAX / 8 + self.state.counter as $kind)
    })*}};
}

type Names = &'static [&'static str];

impl<'de> de::Deserializer<'de> for Tracer<'_> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        self.state.human_readable
    }

    integers! {
        deserialize_u8 visit_u8 u8, deserialize_u16 visit_u16 u16, deserialize_u32 visit_u32 u32,
        deserialize_u64 visit_u64 u64, deserialize_u128 visit_u128 u128,
        deserialize_i8 visit_i8 i8, deserialize_i16 visit_i16 i16, deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64, deserialize_i128 visit_i128 i128
    }

    serde::forward_to_deserialize_any!(identifier ignored_any);

    methods! { self, visitor;
        deserialize_any() { self.record("any"); visitor.visit_str(STRINGS[0]) }
        deserialize_bool() { self.record("bool"); visitor.visit_bool(true) }
        deserialize_f32() { self.record("f32"); visitor.visit_f32(1.5) }
        deserialize_f64() { self.record("f64"); visitor.visit_f64(1.5) }
        deserialize_char() { self.record("char"); visitor.visit_char('c') }
        deserialize_unit() { self.record("unit"); visitor.visit_unit() }
        deserialize_bytes() { self.record("bytes"); visitor.visit_bytes(&[0, 255]) }
        deserialize_byte_buf() { self.deserialize_bytes(visitor) }
        deserialize_string() { self.deserialize_str(visitor) }
        deserialize_str() {
            self.record("string");
            visitor.visit_str(STRINGS[self.state.strings.get(&self.path).copied().unwrap_or(0)])
        }
        deserialize_option() { self.path.push('?'); visitor.visit_some(self) }
        deserialize_seq() { visitor.visit_seq(self.children(["[]"])) }
        deserialize_map() { visitor.visit_map(self.children(["[key]", "[value]"])) }
        deserialize_unit_struct(_: &'static str) { self.deserialize_unit(visitor) }
        deserialize_newtype_struct(_: &'static str) { visitor.visit_newtype_struct(self) }
        deserialize_tuple_struct(_: &'static str, length: usize) { self.deserialize_tuple(length, visitor) }
        deserialize_tuple(length: usize) {
            self.record(&format!("tuple of {length}"));
            let suffix = |index| if length > TUPLE_LENGTH_MAX { ".*".to_owned() } else { format!(".{index}") };
            visitor.visit_seq(self.children((0..length).map(suffix)))
        }
        deserialize_struct(_: &'static str, fields: Names) {
            self.record(&format!("struct {{{}}}", fields.join(", ")));
            visitor.visit_seq(self.children(fields.iter().map(|field| format!(".{field}"))))
        }
        deserialize_enum(_: &'static str, variants: Names) {
            if self.record(&format!("enum {{{}}}", variants.join(", "))) {
                for index in 1..variants.len() {
                    let mut pass = self.state.variants.clone();
                    pass.insert(self.path.clone(), index);
                    self.state.pending.push_back(pass);
                }
            }
            let index = self.state.variants.get(&self.path).copied().unwrap_or(0);
            self.path = format!("{}.{}", self.path, variants[index]);
            visitor.visit_enum(Variant { index, content: self })
        }
    }
}

struct Children<'a> {
    state: &'a mut State,
    paths: VecDeque<String>,
}

impl<'de> de::SeqAccess<'de> for Children<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(path) = self.paths.pop_front() else { return Ok(None) };
        seed.deserialize(Tracer { state: self.state, path }).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Children<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        Ok(de::SeqAccess::next_element_seed(self, seed)?.expect("a value follows its key"))
    }
}

struct Variant<'a> {
    index: usize,
    content: Tracer<'a>,
}

impl<'de, 'a> de::EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Tracer<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Tracer<'a>), Error> {
        seed.deserialize(self.index.into_deserializer()).map(|tag| (tag, self.content))
    }
}

impl<'de> de::VariantAccess<'de> for Tracer<'_> {
    type Error = Error;

    fn unit_variant(mut self) -> Result<(), Error> {
        self.record("unit");
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    methods! { self, visitor;
        tuple_variant(length: usize) { de::Deserializer::deserialize_tuple(self, length, visitor) }
        struct_variant(fields: Names) { de::Deserializer::deserialize_struct(self, "", fields, visitor) }
    }
}
