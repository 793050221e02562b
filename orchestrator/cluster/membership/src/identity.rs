//! What makes this machine itself: its id in the store, and the key by which others know it.
//!
//! Both are on STATE, made once, never used again for another. The id is another one if the machine gets a seat in the store later
//! ([`crate::promotion`]); the key never is. What cluster the machine belongs to is in
//! `podium_bootstrap::StateFiles`; the cluster's authority is in the store (`podium_pki::ca`).

use std::path::Path;

use anyhow::Context as _;
use podium_node_common::atomic_file;
use podium_peer::NodeKey;
use podium_store::MemberId;

/// The file of the machine's id in the store.
const MEMBER: &str = "member";

/// What is on the disk.
pub struct Identity {
    /// This machine in the store, if it keeps one.
    pub member: MemberId,
    /// By which others know it.
    pub key: NodeKey,
}

impl Identity {
    /// Reads the identity in `folder`, or makes one.
    pub fn open(folder: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
        let member = open_member(folder)?;
        let key = open_key(&folder.join("node.key"))?;
        Ok(Self { member, key })
    }
}

/// The machine's id in the store, if it has one.
pub(crate) fn member(folder: &Path) -> anyhow::Result<Option<MemberId>> {
    let path = folder.join(MEMBER);
    let Some(bytes) = atomic_file::read(&path).with_context(|| path.display().to_string())? else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&bytes);
    let number = u64::from_str_radix(text.trim(), 16);
    number
        .map(|number| Some(MemberId(number)))
        .with_context(|| format!("{} holds no member's id", path.display()))
}

/// Gives the machine another id in the store, with which nothing may be there of the one before.
pub(crate) fn keep_member(folder: &Path, member: MemberId) -> anyhow::Result<()> {
    let path = folder.join(MEMBER);
    atomic_file::replace(&path, format!("{member}\n").as_bytes())
        .with_context(|| path.display().to_string())
}

/// An id that nobody ever had: random.
fn new_member() -> Result<MemberId, getrandom::Error> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes)?;
    Ok(MemberId(u64::from_le_bytes(bytes)))
}

fn open_member(folder: &Path) -> anyhow::Result<MemberId> {
    if let Some(member) = member(folder)? {
        return Ok(member);
    }
    let member = new_member()?;
    keep_member(folder, member)?;
    Ok(member)
}

fn open_key(path: &Path) -> anyhow::Result<NodeKey> {
    let context = || path.display().to_string();
    let pkcs8 = match atomic_file::read(path).with_context(context)? {
        Some(pkcs8) => pkcs8,
        None => {
            let made = NodeKey::generate()?;
            atomic_file::replace(path, &made).with_context(context)?;
            made
        }
    };
    NodeKey::from_pkcs8(&pkcs8).with_context(context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_made_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let made = Identity::open(folder.path()).expect("made");
        let read = Identity::open(folder.path()).expect("read");
        assert_eq!(made.member, read.member);
        assert_eq!(made.key.public(), read.key.public());
    }

    #[test]
    fn a_damaged_identity_is_refused_by_name() {
        for file in ["member", "node.key"] {
            let folder = tempfile::tempdir().expect("a folder");
            Identity::open(folder.path()).expect("made");
            std::fs::write(folder.path().join(file), "nonsense").expect("write");
            let error = Identity::open(folder.path()).err().expect("no identity");
            assert!(error.to_string().contains(file), "{error:#}");
        }
    }
}
