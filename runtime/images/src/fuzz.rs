//! Fuzzing entry points (`qemu-tests/fuzz`) for the parsers of registry data. None may panic or write outside its
//! directory.

use std::path::Path;

use crate::config::Limits;
use crate::manifest::{Configuration, Document};
use crate::reference::Reference;
use crate::unpack::unpack;

/// Parses the input as a manifest, index, image configuration and reference.
pub fn manifest(bytes: &[u8]) {
    let _ = Configuration::read(bytes);
    let _ = Document::read(bytes);
    let _ = std::str::from_utf8(bytes).map(str::parse::<Reference>);
}

/// Unpacks the input as a layer into an empty directory.
pub fn layer(bytes: &[u8], folder: &Path) {
    let limits = Limits { layer_bytes: 1 << 20, layer_entries: 100, ..Limits::default() };
    let _ = unpack(bytes, bytes.len() as u64, folder, &[], &limits);
}
