//! What fields a kind has, and the decoding of requests by it.
//!
//! [`decode`] reads raw JSON against a kind and returns the object as the API keeps it: fields that the kind does not have
//! are gone (and reported), nulls are gone, quantities and times are in canonical form. A wrong type is an error that names
//! the field in the words of Kubernetes. [`read_protobuf`] makes the JSON of what came as protobuf. [`Cursor`] walks the same
//! tree for those who merge patches.
//!
//! The tree of the built-in kinds is derived from k8s-openapi at build time (`build/main.rs`), and unpacked when it is first
//! used. A custom kind brings its own, compiled from OpenAPI; its objects are read by what
//! `structural` makes of that, and a wrong type in them is left to validation.

mod compile;
mod crd;
mod cursor;
mod decode;
pub mod decoded_size;
mod merge;
mod ownership;
mod protobuf;
pub(crate) mod structural;
mod tree;
mod unknown_fields;
mod zero_values;

use std::borrow::Borrow;
use std::fmt;
use std::io::Read as _;
use std::sync::Arc;

use flate2::read::ZlibDecoder;
use serde_json::Value;

pub use cursor::{Cursor, Strategy};
pub use decode::{DecodeError, Decoded, FieldValidation, check, decode};
pub use merge::{Merge, MergeMarker};
pub use ownership::{Granularity, ItemKey};
pub use protobuf::{ProtobufError, read_protobuf};
pub use unknown_fields::UnknownFields;
pub use zero_values::without_zeros;

pub(crate) use decode::custom_resource::prune;
pub(crate) use merge::{SET, by, merge_of, retain, retaining};
pub(crate) use ownership::mark;

use crd::CrdSchema;
use structural::Node;
use tree::{FieldType, Tree};

/// The fields of a kind. Cheap to clone.
#[derive(Clone)]
pub struct Schema(Source);

#[derive(Clone)]
enum Source {
    /// A definition of the build script's.
    BuiltIn(Arc<str>),
    Custom(Arc<CrdSchema>),
}

/// A file of the build script's.
pub(crate) fn unpacked(file: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    ZlibDecoder::new(file).read_to_end(&mut bytes).expect("packed by the build script");
    bytes
}

impl Schema {
    /// What the build script has derived under this name.
    #[must_use]
    pub fn built_in(definition: String) -> Self {
        Self(Source::BuiltIn(definition.into()))
    }

    /// An OpenAPI v3 schema with everything in its place (without references), as custom kinds have it. Metadata is added.
    #[must_use]
    pub fn custom(definition: String, schema: impl Borrow<Value>) -> Self {
        Self(Source::Custom(Arc::new(CrdSchema::new(definition, schema.borrow()))))
    }

    /// Whether somebody has given it.
    #[must_use]
    pub fn is_custom(&self) -> bool {
        self.as_custom().is_some()
    }

    /// What tells the schema of a custom kind from all others.
    #[must_use]
    pub fn digest(&self) -> Option<&[u8]> {
        self.as_custom().map(|custom| &custom.digest[..])
    }

    /// Under which name it stands in OpenAPI documents.
    #[must_use]
    pub fn definition(&self) -> &str {
        match &self.0 {
            Source::BuiltIn(definition) => definition,
            Source::Custom(custom) => &custom.definition,
        }
    }

    /// What was given for a custom kind, read anew.
    pub(crate) fn given(&self) -> Option<Value> {
        self.as_custom().map(CrdSchema::given)
    }

    /// What a custom kind says of whole objects.
    pub(crate) fn structure(&self) -> Option<&Node> {
        self.as_custom().map(|custom| &custom.compiled().structure)
    }

    fn as_custom(&self) -> Option<&CrdSchema> {
        match &self.0 {
            Source::BuiltIn(_) => None,
            Source::Custom(custom) => Some(custom),
        }
    }

    fn tree(&self) -> &Tree {
        match &self.0 {
            Source::BuiltIn(_) => Tree::built_in(),
            Source::Custom(custom) => &custom.compiled().tree,
        }
    }

    fn root(&self) -> &FieldType {
        match &self.0 {
            Source::BuiltIn(definition) => Tree::built_in().root(definition),
            Source::Custom(custom) => &custom.compiled().root,
        }
    }
}

impl fmt::Debug for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.definition())
    }
}

#[cfg(test)]
mod consistency_tests;
#[cfg(test)]
mod workload_fields;
