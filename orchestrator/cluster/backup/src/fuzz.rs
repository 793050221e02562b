//! What is read before the key has vouched for it, for a fuzzer.

use crate::{Key, archive};

/// A file, and each object that is found in it.
pub fn file(bytes: &[u8]) {
    let key = Key::new([0; 32]);
    for (name, (at, length)) in
        archive::places(&mut std::io::Cursor::new(bytes)).unwrap_or_default()
    {
        let _ = (crate::format::ContentId::of(&name), crate::format::revision_of(&name));
        let _ = key.open(&name, bytes[at as usize..][..length].to_vec());
    }
}

/// Such files.
#[must_use]
pub fn files() -> Vec<Vec<u8>> {
    let (key, name) = (Key::new([0; 32]), crate::format::ContentId([0; 32]).name());
    let entry = archive::entry(&name, &key.seal(&name, &[1; 64], true));
    ["", "no leader"]
        .map(|why| [&archive::BEGINNING[..], &entry, &archive::end(why)].concat())
        .into()
}
