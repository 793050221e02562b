//! Static CEL types, with the maximum sizes that cost estimation needs.

use std::collections::HashMap;
use std::fmt;
use std::rc::Rc;

use serde_json::Value;

/// The size of the largest API request, without its outer brackets. Used as the maximum size of values that the schema
/// does not limit.
pub(crate) const REQUEST_BYTES: u64 = (3 << 20) - 2;

/// The type of an expression. A size of 0 stands for an unknown size.
#[derive(Debug, Clone)]
pub(crate) enum Type {
    /// Any type. Every operation accepts it.
    Dyn,
    /// A type without parameters, and its maximum length.
    Scalar(&'static str, u64),
    List(Rc<Type>, u64),
    /// The key type, the value type and the maximum size.
    Map(Rc<Type>, Rc<Type>, u64),
    Object(Rc<HashMap<String, Type>>),
    Optional(Rc<Type>),
}

impl Type {
    pub(super) const BOOL: Self = Self::Scalar("bool", 1);
    pub(super) const INT: Self = Self::Scalar("int", 1);
    pub(super) const STRING: Self = Self::Scalar("string", 0);

    /// Returns the type of a schema's values, or `None` if rules cannot access them. With `is_resource`, the type also
    /// has kind, API version and name fields.
    pub(crate) fn from_schema(schema: &Value, is_resource: bool) -> Option<Self> {
        if schema["x-kubernetes-int-or-string"] == true {
            return Some(Self::Dyn);
        }
        Some(match schema["type"].as_str()? {
            "boolean" => Self::BOOL,
            "integer" => Self::INT,
            "number" => Self::Scalar("double", 1),
            "string" => Self::from_string_schema(schema),
            "array" => {
                // In JSON, each item takes 1 more byte, for its comma.
                let (item, size) =
                    Self::measure_collection(schema, &schema["items"], "maxItems", 1)?;
                Self::List(item, size)
            }
            _ if schema["additionalProperties"].is_object() => {
                // In JSON, each entry is assumed to take 6 more bytes, for its key and punctuation.
                let (value, size) = Self::measure_collection(
                    schema,
                    &schema["additionalProperties"],
                    "maxProperties",
                    6,
                )?;
                Self::Map(Self::STRING.into(), value, size)
            }
            _ => {
                let properties = schema["properties"].as_object().into_iter().flatten();
                let mut fields: HashMap<_, _> = properties
                    .filter_map(|(name, property)| {
                        Some((name.clone(), Self::from_schema(property, false)?))
                    })
                    .collect();
                if is_resource || schema["x-kubernetes-embedded-resource"] == true {
                    let mut metadata = match fields.remove("metadata") {
                        Some(Self::Object(declared)) => Rc::unwrap_or_clone(declared),
                        _ => HashMap::new(),
                    };
                    add_strings(&mut metadata, ["name", "generateName"]);
                    add_strings(&mut fields, ["apiVersion", "kind"]);
                    fields.insert("metadata".to_owned(), Self::Object(metadata.into()));
                }
                Self::Object(fields.into())
            }
        })
    }

    /// Returns the element type and the maximum size of a list or map. Without the schema's field `limit`, that is the
    /// number of elements that fit in a request, each with `overhead` bytes of punctuation.
    fn measure_collection(
        schema: &Value,
        element: &Value,
        limit: &str,
        overhead: u64,
    ) -> Option<(Rc<Self>, u64)> {
        let element_type = Self::from_schema(element, false)?;
        let fitting = || REQUEST_BYTES.checked_div(min_bytes(element).saturating_add(overhead));
        let size = schema[limit].as_u64().or_else(fitting)?;
        Some((Rc::new(element_type), size))
    }

    /// Returns the CEL type that a string schema's `format` selects, with its maximum length in bytes. Without a limit
    /// in the schema, that is the size of a request. Fixed-size types have the length 1.
    fn from_string_schema(schema: &Value) -> Self {
        let length = schema["maxLength"].as_u64();
        match schema["format"].as_str() {
            Some("byte") => Self::Scalar("bytes", length.unwrap_or(REQUEST_BYTES)),
            Some("duration") => Self::Scalar("duration", 1),
            Some("date" | "date-time") => Self::Scalar("timestamp", 1),
            _ => {
                let values = schema["enum"].as_array().into_iter().flatten();
                let longest =
                    values.filter_map(Value::as_str).map(|value| value.len() as u64).max();
                // A character takes up to four bytes.
                let bytes = length.map(|characters| characters.saturating_mul(4)).or(longest);
                Self::Scalar("string", bytes.unwrap_or(REQUEST_BYTES))
            }
        }
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Dyn => "dyn",
            Self::Scalar(name, _) => name,
            Self::List(..) => "list",
            Self::Map(..) => "map",
            Self::Object(_) => "object",
            Self::Optional(_) => "optional",
        }
    }

    /// Returns true if a value of this type can have the named type.
    pub(crate) fn may_be(&self, name: &str) -> bool {
        ["dyn", name].contains(&self.name()) || name == "dyn"
    }

    pub(super) fn size(&self) -> u64 {
        match self {
            Self::Scalar(_, size) | Self::List(_, size) | Self::Map(.., size) => *size,
            _ => 0,
        }
    }

    pub(super) fn with_size(mut self, new: u64) -> Self {
        if let Self::Scalar(_, size) | Self::List(_, size) | Self::Map(.., size) = &mut self {
            *size = new;
        }
        self
    }

    /// Returns the type of the items, the map values or the optional's content.
    pub(super) fn element(&self) -> Self {
        match self {
            Self::List(element, _) | Self::Map(_, element, _) | Self::Optional(element) => {
                (**element).clone()
            }
            _ => Self::Dyn,
        }
    }

    /// Returns the common type of `self` and `other`, or `None` if they are incompatible.
    pub(super) fn unify(&self, other: &Self) -> Option<Self> {
        let size = self.size().max(other.size());
        let element = || Some(Rc::new(self.element().unify(&other.element())?.with_size(0)));
        match (self, other) {
            (Self::Dyn, _) | (_, Self::Dyn) => Some(Self::Dyn),
            (Self::Scalar("null", _), ty) | (ty, Self::Scalar("null", _)) => {
                let not_nullable =
                    ["bool", "bytes", "double", "int", "list", "map", "string", "uint"];
                (!not_nullable.contains(&ty.name())).then(|| ty.clone())
            }
            (Self::Scalar(a, _), Self::Scalar(b, _)) if a == b => Some(Self::Scalar(a, size)),
            (Self::List(..), Self::List(..)) => Some(Self::List(element()?, size)),
            (Self::Map(a, ..), Self::Map(b, ..)) => {
                Some(Self::Map(a.unify(b)?.into(), element()?, size))
            }
            (Self::Optional(_), Self::Optional(_)) => Some(Self::Optional(element()?)),
            (Self::Object(a), Self::Object(b)) if Rc::ptr_eq(a, b) => Some(self.clone()),
            _ => None,
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::List(element, _) | Self::Optional(element) => {
                write!(f, "{}({element})", self.name())
            }
            Self::Map(key, value, _) => write!(f, "map({key}, {value})"),
            _ => f.write_str(self.name()),
        }
    }
}

fn add_strings(fields: &mut HashMap<String, Type>, names: [&str; 2]) {
    for name in names {
        fields.entry(name.to_owned()).or_insert(Type::Scalar("string", REQUEST_BYTES));
    }
}

/// Returns the length of the shortest JSON value that satisfies a schema.
pub(crate) fn min_bytes(schema: &Value) -> u64 {
    match (schema["type"].as_str(), schema["format"].as_str()) {
        (Some("boolean"), _) => 4,
        (Some("string"), Some("duration")) => 3,
        (Some("string"), Some("date")) => 12,
        (Some("string"), Some("date-time")) => 21,
        (Some("string" | "array"), _) => 2,
        (Some("object"), _) => {
            let required = schema["required"].as_array().into_iter().flatten();
            let fields = required.filter_map(Value::as_str).filter_map(|name| {
                let field =
                    schema["properties"].get(name).filter(|field| field["default"].is_null())?;
                // The name comes with two quotes, a colon and a comma.
                Some([name.len() as u64, 4, min_bytes(field)])
            });
            fields.flatten().fold(2, u64::saturating_add)
        }
        _ => 1,
    }
}
