//! The image's [ext4 templates](crate::ext4_template), stored in the source tree.
//!
//! What mke2fs writes depends on its version and on the host's architecture, so an image build does not run it. The
//! test below renews the stored file if `PODIUM_UPDATE_SNAPSHOTS` is set.

use anyhow::Result;

use crate::cpio::Node;
use crate::deb::Tree;
use crate::initramfs;

/// The name of the STATE template. The others have the names of [`podium_init::ext4::VOLUMES`].
pub(crate) const STATE: &str = "state.template";

/// Returns the templates by file name.
pub(crate) fn templates() -> Result<Tree> {
    let tree = initramfs::unpack(include_bytes!("file_systems.cpio.zst"))?;
    let files = tree.into_iter().filter_map(|(name, node)| match node {
        Node::File(_, bytes) => Some((name, bytes)),
        _ => None,
    });
    Ok(files.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ext4_template;
    use crate::initramfs::CompressionLevel;

    #[test]
    fn stored_templates_match_mke2fs() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut made = Tree::new();
        made.insert(STATE.to_owned(), ext4_template::make(folder.path()).expect("mke2fs runs"));
        for volume in podium_init::ext4::VOLUMES {
            let template = ext4_template::make_volume(folder.path(), volume).expect("mke2fs runs");
            made.insert(volume.name.to_owned(), template);
        }
        if std::env::var_os("PODIUM_UPDATE_SNAPSHOTS").is_some() {
            let tree = made.into_iter().map(|(name, it)| (name, Node::File(0o644, it))).collect();
            let packed = initramfs::pack(&tree, CompressionLevel::Best).expect("packed");
            let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/file_systems.cpio.zst");
            return std::fs::write(path, packed).expect("written");
        }
        assert!(
            templates().expect("readable") == made,
            "the templates differ. They are made with e2fsprogs 1.47.0 on x86-64; to renew them, set PODIUM_UPDATE_SNAPSHOTS=1"
        );
    }
}
