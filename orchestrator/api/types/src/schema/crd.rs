//! Compact in-memory storage of a CRD schema.
//!
//! Most of a schema is descriptions, which only OpenAPI documents need, and most CRD versions have no objects. The
//! schema is therefore kept as compressed text and compiled when the first object arrives.

use std::io::{Read as _, Write as _};
use std::sync::OnceLock;

use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::compile::compile;
use super::structural::Node;
use super::tree::{FieldType, Tree};

/// Minimum size of a schema that is kept compressed. Smaller ones are not worth compressing.
const COMPRESS_FROM_BYTES: usize = 2048;

pub(super) struct CrdSchema {
    pub(super) definition: String,
    /// Hash of the stored text.
    pub(super) digest: [u8; 32],
    text: Box<[u8]>,
    is_compressed: bool,
    compiled: OnceLock<Box<CompiledSchema>>,
}

pub(super) struct CompiledSchema {
    pub(super) tree: Tree,
    pub(super) root: FieldType,
    pub(super) structure: Node,
}

impl CrdSchema {
    pub(super) fn new(definition: String, schema: &Value) -> Self {
        let mut text = serde_json::to_vec(schema).expect("a value is JSON");
        let is_compressed = text.len() >= COMPRESS_FROM_BYTES;
        if is_compressed {
            let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
            text = encoder.write_all(&text).and_then(|()| encoder.finish()).expect("in memory");
        }
        let digest = Sha256::digest(&text).into();
        let compiled = OnceLock::new();
        Self { definition, digest, text: text.into(), is_compressed, compiled }
    }

    /// Returns the original schema, or null if it exceeds the JSON depth limit. Such a CRD is never stored.
    pub(super) fn original(&self) -> Value {
        if !self.is_compressed {
            return serde_json::from_slice(&self.text).unwrap_or_default();
        }
        let mut text = Vec::new();
        DeflateDecoder::new(&*self.text).read_to_end(&mut text).expect("packed here");
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(super) fn compiled(&self) -> &CompiledSchema {
        self.compiled.get_or_init(|| {
            let original = self.original();
            let (tree, root) = compile(&self.definition, &original);
            Box::new(CompiledSchema { tree, root, structure: Node::root(&original) })
        })
    }
}
