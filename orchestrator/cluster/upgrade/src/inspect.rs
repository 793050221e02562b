//! OS image inspection: computes the digest and verifies the sections against the manifest in one pass.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use podium_images::Digest;
use podium_init::os_image::{HEAD_BYTES, Manifest, NotAnImage, sections};
use ring::digest::{Context, SHA256};

/// Read buffer size.
const PIECE_BYTES: usize = 256 * 1024;

/// The result of inspecting an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImageInfo {
    /// `sha256:…` of the whole file.
    pub(crate) digest: String,
    /// The reason why the image would not boot, if any.
    pub(crate) damage: Option<String>,
    /// The manifest, if it is readable.
    pub(crate) manifest: Option<Arc<Manifest>>,
}

/// A section of the image that has its own digest.
struct ImageSection {
    name: String,
    range: Range<usize>,
    expected_digest: [u8; 32],
    hasher: Context,
}

/// Reads and hashes the image with blocking I/O, which takes about a second under emulation.
pub(crate) fn examine(mut image: impl Read) -> io::Result<ImageInfo> {
    let mut piece = Vec::with_capacity(HEAD_BYTES);
    image.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut piece)?;
    let (mut sections_to_hash, mut damage) = match list_sections(&piece) {
        Ok(sections_to_hash) => (sections_to_hash, None),
        Err(error) => (Vec::new(), Some(error.to_string())),
    };
    let manifest = Manifest::read(&piece).ok().map(Arc::new);
    let mut file_hasher = Context::new(&SHA256);
    let mut offset = 0;
    while !piece.is_empty() {
        file_hasher.update(&piece);
        for section in &mut sections_to_hash {
            section.hash(offset, &piece);
        }
        offset += piece.len();
        piece.clear();
        image.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece)?;
    }
    for ImageSection { name, expected_digest, hasher, .. } in sections_to_hash {
        if hasher.finish().as_ref() != expected_digest {
            damage.get_or_insert_with(|| format!("its section {name} is damaged"));
        }
    }
    let digest = Digest::from_bytes(file_hasher.finish().as_ref()).to_string();
    Ok(ImageInfo { digest, damage, manifest })
}

fn list_sections(head: &[u8]) -> Result<Vec<ImageSection>, NotAnImage> {
    let manifest = Manifest::read(head)?;
    let headers = sections(head)?;
    let listed = manifest.contents.into_iter().map(|(name, expected_digest)| {
        let header = headers.iter().find(|header| header.name == name);
        // A missing section hashes as empty.
        let range = header
            .map_or(0..0, |header| header.offset..header.offset.saturating_add(header.length));
        ImageSection { name, range, expected_digest, hasher: Context::new(&SHA256) }
    });
    Ok(listed.collect())
}

impl ImageSection {
    /// Hashes the part of `bytes`, read at file offset `offset`, that lies within this section.
    fn hash(&mut self, offset: usize, bytes: &[u8]) {
        let start = self.range.start.max(offset) - offset;
        let end = self.range.end.clamp(offset, offset + bytes.len()) - offset;
        if let Some(inside) = bytes.get(start..end) {
            self.hasher.update(inside);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use podium_init::os_image::OsVersion;

    use super::*;

    /// Builds an image with this manifest and two more sections, the second larger than the read buffer.
    pub(crate) fn image(manifest: &Manifest) -> Vec<u8> {
        let sections = [(".initrd", vec![1; 5000]), (".linux", vec![2; 3 * PIECE_BYTES])];
        let digest = |bytes: &[u8]| -> [u8; 32] {
            ring::digest::digest(&SHA256, bytes).as_ref().try_into().expect("32 bytes")
        };
        let contents = sections.iter().map(|(name, it)| ((*name).to_owned(), digest(it))).collect();
        let text = Manifest { contents, ..manifest.clone() }.to_text().into_bytes();
        let mut file = vec![0; 0x400];
        let mut put =
            |offset: usize, value: &[u8]| file[offset..offset + value.len()].copy_from_slice(value);
        put(0, b"MZ");
        put(0x3c, &0x80_u32.to_le_bytes());
        put(0x80, b"PE\0\0");
        put(0x86, &3_u16.to_le_bytes());
        let (mut offset, mut contents) = (0x400_u32, Vec::new());
        for (index, (name, bytes)) in [(".podium", text)].into_iter().chain(sections).enumerate() {
            let (header, length) = (0x98 + index * 40, bytes.len() as u32);
            put(header, name.as_bytes());
            put(header + 8, &length.to_le_bytes());
            put(header + 16, &length.to_le_bytes());
            put(header + 20, &offset.to_le_bytes());
            offset += length;
            contents.extend(bytes);
        }
        file.extend(contents);
        file
    }

    #[test]
    fn truncated_or_modified_image_is_detected() {
        let version = OsVersion { major: 0, minor: 2, patch: 0 };
        let whole = image(&Manifest { version, store: 7, ..Manifest::default() });
        let damage = |bytes: &[u8]| examine(bytes).expect("read").damage;
        let examined = examine(whole.as_slice()).expect("read");
        let digest = Digest::of(&whole).to_string();
        assert_eq!((examined.digest, examined.damage), (digest, None));
        assert_eq!(examined.manifest.map(|manifest| manifest.store), Some(7));
        let kernel = Some("its section .linux is damaged".to_owned());
        assert_eq!(damage(&whole[..whole.len() - 1]), kernel);
        let mut changed = whole.clone();
        changed[whole.len() - PIECE_BYTES] ^= 1;
        assert_eq!(damage(&changed), kernel);
        assert_eq!(damage(&whole[..0x90]), Some(NotAnImage::Truncated.to_string()));
        assert_eq!(damage(b"something else"), Some(NotAnImage::Pe.to_string()));
    }
}
