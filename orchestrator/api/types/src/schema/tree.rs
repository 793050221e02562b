//! The field tree: the in-memory representation of a kind's schema, as a tree of types and their fields.

use std::sync::OnceLock;

use super::merge::{Merge, merge_of};
use super::ownership::{self, Owners};
use super::unpacked;
use crate::kind::Name;

/// The type of a field's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FieldType {
    /// Any JSON value, which is kept unchanged.
    Any,
    String,
    Bool,
    Int32,
    Int64,
    Double,
    /// Base64 in a string.
    Bytes,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    /// A list whose items have this type.
    List(Box<FieldType>),
    /// A map with arbitrary keys, whose values have this type.
    Map(Box<FieldType>),
    /// An object with known fields: an index into [`Tree::ty`].
    Object(usize),
    /// A union of an object with known fields and another, unchecked type. Used in CRD schemas.
    Either(usize, AlternativeType),
}

/// The non-object variant of a union.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AlternativeType {
    Bool,
    List,
}

/// A field of an object.
#[derive(Debug, Clone)]
pub(crate) struct Field {
    pub(crate) name: Name,
    pub(crate) shape: FieldType,
    /// The strategic merge patch strategy, if it is not the default.
    pub(crate) merge: Option<Merge>,
    /// The ownership granularity for server-side apply.
    pub(crate) owners: Owners,
    pub(crate) wire: ProtobufField,
}

impl Field {
    /// Returns true if Go serializes the field even when it is unset: it lacks `omitempty`, or is a struct and not a
    /// pointer.
    pub(crate) fn is_always_serialized(&self) -> bool {
        let is_struct_in_go = match self.shape {
            // This field has the tag `omitzero`.
            FieldType::Time => self.name != "creationTimestamp",
            FieldType::MicroTime
            | FieldType::Quantity
            | FieldType::IntOrString
            | FieldType::Any => true,
            _ => false,
        };
        self.wire.number_path != 0
            && (self.is_plain_struct()
                || !self.wire.omit_empty
                || is_struct_in_go && self.wire.zero_is_none)
    }

    pub(crate) fn is_always_serialized_list(&self) -> bool {
        matches!(self.shape, FieldType::List(_)) && self.is_always_serialized()
    }

    /// The JSON of the field's zero value in Go. For a struct it lacks the struct's own fields.
    pub(crate) fn zero_json(&self) -> &'static str {
        match self.shape {
            _ if self.wire.is_nullable => "null",
            FieldType::Object(_) => "{}",
            FieldType::String => r#""""#,
            FieldType::Quantity => r#""0""#,
            FieldType::Bool => "false",
            FieldType::Int32 | FieldType::Int64 | FieldType::Double | FieldType::IntOrString => "0",
            _ => "null",
        }
    }

    /// Returns true if the Go field is an optional struct and not a pointer, so that an empty value is the same as an
    /// absent one.
    pub(crate) fn is_plain_struct(&self) -> bool {
        (self.wire.zero_is_none || self.name == "metadata")
            && matches!(self.shape, FieldType::Object(_))
    }
}

/// The protobuf encoding of a field.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ProtobufField {
    /// The path of field numbers from the object's message, one byte each. 0 if the field is not in protobuf.
    pub(crate) number_path: u32,
    /// Whether the zero value means unset.
    pub(crate) zero_is_none: bool,
    /// Whether the Go field has the tag `omitempty`.
    pub(crate) omit_empty: bool,
    /// Whether the Go field is a pointer without `omitempty`.
    pub(crate) is_nullable: bool,
}

impl ProtobufField {
    /// Parses a field's entry in `build/protobuf.txt`, such as `2.19?`.
    fn parse(text: &str) -> Self {
        let numbers = text.trim_end_matches(['?', '!', '*']).split('.');
        let number_path = numbers.fold(0, |number_path, number| {
            number_path << u8::BITS | u32::from(number.parse::<u8>().expect("a small number"))
        });
        Self {
            number_path,
            zero_is_none: text.ends_with('?'),
            omit_empty: !text.ends_with('!'),
            is_nullable: text.ends_with("*!"),
        }
    }
}

/// An object with known fields.
#[derive(Debug)]
pub(crate) struct Type {
    /// The OpenAPI definition name, such as `io.k8s.api.apps.v1.DeploymentSpec`.
    pub(crate) definition: Name,
    /// Whether the type is atomic wherever it is used.
    pub(crate) atomic: bool,
    /// The schema of additional properties, if a custom resource allows them.
    pub(crate) additional: Option<Box<Field>>,
    /// The type's fields, sorted by name.
    fields: Vec<Field>,
    /// The [`prefix`] of each field's name. Searching these is several times faster than comparing names.
    prefixes: Vec<u64>,
    /// The indexes of the fields that Go serializes even when they are unset.
    always_serialized: Vec<usize>,
}

/// Returns the first eight bytes of a name, as a number with the same sort order.
fn prefix(name: &str) -> u64 {
    match name.as_bytes().first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => name
            .bytes()
            .enumerate()
            .fold(0, |prefix, (index, byte)| prefix | u64::from(byte) << (56 - 8 * index)),
    }
}

impl Type {
    pub(crate) fn new(definition: Name, mut fields: Vec<Field>) -> Self {
        fields.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let prefixes = fields.iter().map(|field| prefix(&field.name)).collect();
        let always_serialized =
            (0..fields.len()).filter(|index| fields[*index].is_always_serialized()).collect();
        Self { definition, atomic: false, additional: None, fields, prefixes, always_serialized }
    }

    /// The unqualified type name, such as `DeploymentSpec`.
    pub(crate) fn name(&self) -> &str {
        self.definition.rsplit('.').next().unwrap_or(&self.definition)
    }

    /// The type name as Go prints it, such as `v1.DeploymentSpec`.
    pub(crate) fn go_name(&self) -> &str {
        let mut dots = self.definition.rmatch_indices('.').map(|(at, _)| at);
        dots.nth(1).map_or(&self.definition, |at| &self.definition[at + 1..])
    }

    pub(crate) fn fields(&self) -> &[Field] {
        &self.fields
    }

    pub(crate) fn always_serialized(&self) -> impl Iterator<Item = &Field> {
        self.always_serialized.iter().map(|index| &self.fields[*index])
    }

    pub(super) fn fields_mut(&mut self) -> impl Iterator<Item = &mut Field> {
        self.fields.iter_mut()
    }

    pub(crate) fn field(&self, name: &str) -> Option<&Field> {
        let name_prefix = prefix(name);
        let candidates =
            self.fields.get(self.prefixes.partition_point(|other| *other < name_prefix)..)?;
        candidates.first().filter(|field| field.name == name).or_else(|| {
            candidates.get(candidates.binary_search_by(|field| (*field.name).cmp(name)).ok()?)
        })
    }
}

/// A set of schema types that refer to each other by index.
#[derive(Debug)]
pub(crate) struct Tree {
    types: Vec<Type>,
    /// A `FieldType::Object` for each type, stored so that lookups can return a reference.
    shapes: Vec<FieldType>,
}

impl Tree {
    /// The tree of all built-in kinds, decompressed on first use.
    pub(crate) fn built_in() -> &'static Self {
        static TREE: OnceLock<Tree> = OnceLock::new();
        TREE.get_or_init(|| {
            let text = unpacked(include_bytes!(concat!(env!("OUT_DIR"), "/structure.zz")));
            // Leak the text, because names are borrowed from it for the life of the process.
            parse(String::from_utf8(text).expect("packed by the build script").leak())
        })
    }

    pub(crate) fn new(types: Vec<Type>) -> Self {
        let shapes = (0..types.len()).map(FieldType::Object).collect();
        Self { types, shapes }
    }

    pub(crate) fn ty(&self, index: usize) -> &Type {
        &self.types[index]
    }

    /// The type of a definition, if it has fields.
    pub(super) fn named(&self, definition: &str) -> Option<&Type> {
        let index = self.types.binary_search_by(|ty| (*ty.definition).cmp(definition));
        self.types.get(index.ok()?)
    }

    /// The field type of a definition generated by the build script.
    pub(crate) fn root(&self, definition: &str) -> &FieldType {
        let index = self.types.binary_search_by(|ty| (*ty.definition).cmp(definition));
        &self.shapes[index.expect("the build script has every built-in kind")]
    }
}

/// Parses the structure file that `build/main.rs` generates and describes.
fn parse(text: &'static str) -> Tree {
    let definitions: Vec<&str> = text.lines().filter(|line| !line.starts_with(' ')).collect();
    let mut fields: Vec<Vec<Field>> = definitions.iter().map(|_| Vec::new()).collect();
    let mut current = 0;
    for line in text.lines() {
        let Some(field) = line.strip_prefix(' ') else {
            current = definitions.binary_search(&line).expect("the build script sorts types");
            continue;
        };
        let (name, shape) = field.split_once(' ').expect("a name and a shape");
        let (shape, wire) =
            shape.split_once(' ').map_or((shape, None), |(shape, wire)| (shape, Some(wire)));
        let owner = definitions[current].rsplit('.').next().unwrap_or_default();
        fields[current].push(Field {
            name: Name::Borrowed(name),
            shape: parse_shape(shape, &definitions),
            merge: merge_of(owner, name),
            owners: Owners::Usual,
            wire: wire.map(ProtobufField::parse).unwrap_or_default(),
        });
    }
    let types = definitions.iter().zip(fields);
    let mut types: Vec<_> =
        types.map(|(name, fields)| Type::new(Name::Borrowed(name), fields)).collect();
    ownership::complete(&mut types);
    Tree::new(types)
}

/// Parses a field's shape in the structure file, whose first character gives the type.
fn parse_shape(text: &str, definitions: &[&str]) -> FieldType {
    let (head, rest) = text.split_at(1);
    let index = || definitions.binary_search(&rest).expect("the build script has every type");
    match head {
        "s" => FieldType::String,
        "b" => FieldType::Bool,
        "i" => FieldType::Int32,
        "l" => FieldType::Int64,
        "d" => FieldType::Double,
        "y" => FieldType::Bytes,
        "t" => FieldType::Time,
        "T" => FieldType::MicroTime,
        "q" => FieldType::Quantity,
        "o" => FieldType::IntOrString,
        "[" => FieldType::List(Box::new(parse_shape(rest, definitions))),
        "{" => FieldType::Map(Box::new(parse_shape(rest, definitions))),
        "@" => FieldType::Object(index()),
        "?" => FieldType::Either(index(), AlternativeType::Bool),
        "|" => FieldType::Either(index(), AlternativeType::List),
        _ => FieldType::Any,
    }
}
