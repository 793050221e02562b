//! Decodes views field by field, and finds the path of a field that does not fit.
//!
//! The decoder is not generic over its input, unlike those that Serde derives, so a binary has one copy for each view.

use std::collections::BTreeMap;

use podium_types::object;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// The first field of an object that does not fit its view.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{path}{}{cause}", if path.is_empty() { "" } else { ": " })]
pub struct FieldError {
    path: String,
    cause: String,
}

/// A view, or the type of one of its fields.
pub trait Decode: Sized {
    /// Reads a value that is not null. Returns `None` if it has another type, and skips the parts that do. Records
    /// either in `error`, unless that is set.
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self>;
}

/// Decodes a view, and fails if one of its fields has another type.
pub fn decode<View: Decode + Default>(json: &Value) -> Result<View, FieldError> {
    decode_at(json, &[])
}

/// Like [`decode`], for the field at `path`. The path of an error starts at `object`.
pub fn decode_at<View: Decode + Default>(
    object: &Value,
    path: &[&str],
) -> Result<View, FieldError> {
    let mut error = None;
    let view = read_part(object::at(object, path), Step::Fields(path), &mut error);
    error.map_or(Ok(view.unwrap_or_default()), Err)
}

/// Decodes a view as if the fields and list entries of another type were absent.
#[must_use]
pub fn decode_lossy<View: Decode + Default>(json: &Value) -> View {
    read_part(json, Step::Fields(&[]), &mut None).unwrap_or_default()
}

/// Decodes a type that is no view. Here too, null counts as absent.
pub fn deserialize<T: DeserializeOwned>(json: &Value) -> serde_json::Result<T> {
    T::deserialize(json).or_else(|_| T::deserialize(&remove_nulls(json)))
}

fn remove_nulls(json: &Value) -> Value {
    match json {
        Value::Object(fields) => {
            let present = fields.iter().filter(|(_, field)| !field.is_null());
            present.map(|(name, field)| (name.clone(), remove_nulls(field))).collect()
        }
        Value::Array(entries) => {
            entries.iter().filter(|entry| !entry.is_null()).map(remove_nulls).collect()
        }
        _ => json.clone(),
    }
}

/// Defines views with public fields. `field as "."` reads the enclosing JSON object again, as another view.
macro_rules! views {
    ($($(#[$attribute:meta])* struct $name:ident {
        $($(#[$doc:meta])* $field:ident $(as $json_name:literal)?: $type:ty,)+
    })+) => {$(
        #[derive(Debug, Clone, Default, PartialEq)]
        $(#[$attribute])*
        pub struct $name {
            $($(#[$doc])* pub $field: $type,)+
        }

        impl $crate::Decode for $name {
            fn read(json: &serde_json::Value, error: &mut Option<$crate::FieldError>) -> Option<Self> {
                $crate::decode::read_map(json, error)?;
                Some(Self {$(
                    $field: $crate::decode::read_field(json, json_name!($field $($json_name)?), error),
                )+})
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $crate::decode::deserialize_view(deserializer)
            }
        }
    )+};
}

macro_rules! json_name {
    ($field:ident $json_name:literal) => {
        $json_name
    };
    ($field:ident) => {{
        const PADDED: &[u8; stringify!($field).len()] =
            &$crate::decode::to_camel_case(stringify!($field));
        const { $crate::decode::remove_padding(PADDED) }
    }};
}

/// Lets views have fields of types that Serde decodes. The path of an error ends at such a field.
macro_rules! serde_fields {
    ($($type:ty),+) => {$(
        impl $crate::Decode for $type {
            fn read(json: &serde_json::Value, error: &mut Option<$crate::FieldError>) -> Option<Self> {
                $crate::deserialize(json).map_err(|cause| $crate::decode::record(&cause, error)).ok()
            }
        }
    )+};
}

serde_fields!(bool, u16, u32, u64, usize, i32, i64, String, IgnoredAny, serde_json::Number);

impl FieldError {
    /// Returns the path, such as `spec.ports[0].port`. It is empty if the whole value has another type.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    fn prepend(&mut self, step: Step<'_>) {
        let parent = match step {
            Step::Fields(names) => names.join("."),
            Step::Index(index) => format!("[{index}]"),
        };
        let needs_dot = !parent.is_empty() && !self.path.is_empty() && !self.path.starts_with('[');
        self.path = format!("{parent}{}{}", if needs_dot { "." } else { "" }, self.path);
    }
}

/// The way from a value to one of its parts.
#[derive(Clone, Copy)]
enum Step<'a> {
    Fields(&'a [&'a str]),
    Index(usize),
}

/// Reads a part of a value, and adds `step` to the path of an error in it.
fn read_part<T: Decode>(part: &Value, step: Step<'_>, error: &mut Option<FieldError>) -> Option<T> {
    if part.is_null() {
        return None;
    }
    let has_earlier_error = error.is_some();
    let decoded = T::read(part, error);
    if !has_earlier_error && let Some(error) = error {
        error.prepend(step);
    }
    decoded
}

#[inline(never)]
pub(crate) fn read_field<T: Decode + Default>(
    object: &Value,
    name: &str,
    error: &mut Option<FieldError>,
) -> T {
    let path: &[&str] = if name == "." { &[] } else { &[name] };
    read_part(object::at(object, path), Step::Fields(path), error).unwrap_or_default()
}

pub(crate) fn read_map<'a>(
    json: &'a Value,
    error: &mut Option<FieldError>,
) -> Option<&'a Map<String, Value>> {
    if !json.is_object() {
        record(&BTreeMap::<String, IgnoredAny>::deserialize(json).err()?, error);
    }
    json.as_object()
}

fn read_list<'a>(json: &'a Value, error: &mut Option<FieldError>) -> Option<&'a Vec<Value>> {
    if !json.is_array() {
        record(&Vec::<IgnoredAny>::deserialize(json).err()?, error);
    }
    json.as_array()
}

/// Keeps the first error. Its cause is cut short, because it may quote a value of any size.
pub(crate) fn record(cause: &dyn std::fmt::Display, error: &mut Option<FieldError>) {
    error.get_or_insert_with(|| FieldError {
        path: String::new(),
        cause: format!("{:.256}", cause.to_string()),
    });
}

/// Decodes a view that is a part of a Serde type, as strictly as [`decode`].
pub(crate) fn deserialize_view<'de, D: Deserializer<'de>, View: Decode + Default>(
    deserializer: D,
) -> Result<View, D::Error> {
    decode(&Value::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// Converts the name of a Rust field, and pads the result with spaces.
pub(crate) const fn to_camel_case<const LENGTH: usize>(field: &str) -> [u8; LENGTH] {
    let mut rest = match field.as_bytes() {
        [b'r', b'#', keyword @ ..] => keyword,
        name => name,
    };
    let mut converted = [b' '; LENGTH];
    let mut length = 0;
    loop {
        (converted[length], rest) = match rest {
            [b'_', letter, rest @ ..] => (letter.to_ascii_uppercase(), rest),
            [letter, rest @ ..] => (*letter, rest),
            [] => break,
        };
        length += 1;
    }
    converted
}

pub(crate) const fn remove_padding(padded: &[u8]) -> &str {
    match str::from_utf8(padded.trim_ascii_end()) {
        Ok(name) => name,
        Err(_) => panic!("field names are ASCII"),
    }
}

impl Decode for Value {
    fn read(json: &Value, _: &mut Option<FieldError>) -> Option<Self> {
        Some(json.clone())
    }
}

impl<T: Decode> Decode for Option<T> {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        Some(T::read(json, error))
    }
}

impl<T: Decode> Decode for Vec<T> {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        let entries = read_list(json, error)?;
        let mut decoded = Vec::with_capacity(entries.len());
        for (index, entry) in entries.iter().enumerate() {
            decoded.extend(read_part(entry, Step::Index(index), error));
        }
        Some(decoded)
    }
}

impl<T: Decode> Decode for BTreeMap<String, T> {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        let mut decoded = Self::new();
        for (name, entry) in read_map(json, error)? {
            if let Some(entry) = read_part(entry, Step::Fields(&[name]), error) {
                decoded.insert(name.clone(), entry);
            }
        }
        Some(decoded)
    }
}
