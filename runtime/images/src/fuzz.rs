//! Entrances for the fuzzer (`qemu-tests/fuzz`) to what reads the bytes of registries. None may panic, or reach out of its folder.

use std::path::Path;

use crate::config::Limits;
use crate::manifest::{Configuration, Document};
use crate::reference::Reference;
use crate::unpack::unpack;

/// A manifest, an index, a configuration, or the name of an image.
pub fn manifest(bytes: &[u8]) {
    let _ = Configuration::read(bytes);
    let _ = Document::read(bytes);
    let _ = std::str::from_utf8(bytes).map(str::parse::<Reference>);
}

/// A layer, into an empty folder.
pub fn layer(bytes: &[u8], folder: &Path) {
    let limits = Limits { layer_bytes: 1 << 20, layer_entries: 100, ..Limits::default() };
    let _ = unpack(bytes, bytes.len() as u64, folder, &[], &limits);
}
