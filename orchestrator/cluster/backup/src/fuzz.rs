//! Fuzz targets for backup data that is parsed before authentication.

use crate::{Key, archive};

/// Parses an archive and each object in it.
pub fn file(bytes: &[u8]) {
    let key = Key::new([0; 32]);
    for (name, archive::Extent { offset, length }) in
        archive::read_index(&mut std::io::Cursor::new(bytes)).unwrap_or_default()
    {
        let _ =
            (crate::format::ContentId::from_object_name(&name), crate::format::revision_of(&name));
        let _ = key.open(&name, bytes[offset as usize..][..length].to_vec());
    }
}

/// Seed corpus of archives.
#[must_use]
pub fn files() -> Vec<Vec<u8>> {
    let (key, name) = (Key::new([0; 32]), crate::format::ContentId([0; 32]).name());
    let entry = archive::entry(&name, &key.seal(&name, &[1; 64], true));
    ["", "no leader"].map(|why| [&archive::MAGIC[..], &entry, &archive::end(why)].concat()).into()
}
