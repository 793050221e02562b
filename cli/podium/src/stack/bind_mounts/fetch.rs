//! Records the files that `podium stack cp` writes into the source of their own bind mount. The next deployment would
//! otherwise take them for edits, and bring back what a service has deleted since.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use podium_compose::{BindMount, Location, names};
use rustix::fs::XattrFlags;
use serde_json::Value;

use super::listing::{self, Listing};
use super::record::{Record, name_checkout};
use super::session::Session;
use super::{join, read_project};
use crate::cluster::objects::Claim;
use crate::cluster::volumes::copy::create_helpers;
use crate::stack::namespace::Namespace;

/// The extended attribute of a fetched file, with its claim and digest. It still holds after a restore has taken the
/// claim's record back to an earlier time.
const FETCHED: &str = "user.podium.fetched";

/// Whether a file of the project is as `podium stack cp` has fetched it.
pub(super) fn is_fetched(mount: &BindMount, path: &Path, digest: &str) -> bool {
    let mut value = [0; 256];
    let length = rustix::fs::getxattr(join(&mount.path, path), FETCHED, &mut value[..]);
    length.is_ok_and(|length| value[..length] == *format!("{} {digest}", mount.claim).as_bytes())
}

/// A copy out of a bind mount's claim, which has not started yet.
pub(in crate::stack) struct Fetch {
    mount: BindMount,
    /// The copied path, below the mount.
    part: PathBuf,
    before: Listing,
}

impl Fetch {
    /// Returns `None` unless a copy of `path` in the claim to `target` can reach the mount's source, either where it was last
    /// deployed from or in `project_directory`.
    pub(in crate::stack) fn prepare(
        claim: &Claim,
        path: &Path,
        target: &Path,
        project_directory: &Path,
    ) -> anyhow::Result<Option<Self>> {
        let Claim { metadata, .. } = claim;
        let Some((kind @ ("directory" | "file"), portable)) = metadata.source().split_once(' ')
        else {
            return Ok(None);
        };
        let target = std::path::absolute(target)?;
        let deployed_source = metadata.annotation(names::LOCAL_PATH).map(PathBuf::from);
        let mut sources = [std::path::absolute(project_directory.join(portable))?]
            .into_iter()
            .chain(deployed_source);
        let source =
            sources.find(|source| target.starts_with(source) || source.starts_with(&target));
        let is_file = kind == "file";
        let in_claim = BindMount::locate_in_claim(is_file);
        let (Ok(part), Some(source)) = (path.strip_prefix(&in_claim), source) else {
            return Ok(None);
        };
        let mount = BindMount {
            claim: metadata.name.clone(),
            portable: portable.to_owned(),
            path: source,
            is_file,
            skipped: Vec::new(),
            seed: metadata
                .annotation(names::SEED)
                .into_iter()
                .flat_map(|list| list.split(','))
                .map(str::to_owned)
                .collect(),
            users: BTreeMap::new(),
            location: Location::default(),
            target: in_claim,
        };
        Ok(Some(Self { before: listing::read(&mount)?, part: part.to_owned(), mount }))
    }

    /// `spec` is the pod spec of a service that uses the mount.
    pub(in crate::stack) fn record(
        &self,
        namespace: &Namespace<'_>,
        spec: &Value,
    ) -> anyhow::Result<()> {
        let mut fetched = listing::read(&self.mount)?;
        fetched.retain(|path, stamp| {
            path.starts_with(&self.part) && self.before.get(path) != Some(stamp)
        });
        if fetched.is_empty() {
            return Ok(());
        }
        let entries = read_project(&self.mount, &fetched, &Record::new())?;
        for (path, entry) in
            entries.iter().filter(|(path, _)| !join(&self.mount.path, path).is_symlink())
        {
            let value = format!("{} {}", self.mount.claim, entry.digest);
            // Without extended attributes, only the claim's record remains.
            let _ = rustix::fs::setxattr(
                join(&self.mount.path, path),
                FETCHED,
                value.as_bytes(),
                XattrFlags::empty(),
            );
        }
        let helpers = create_helpers();
        helpers.clean_up_on_signal(|| {
            let session =
                Session::start(namespace, &helpers, std::slice::from_ref(spec), &self.mount)?;
            let mut history = session.read_history(namespace)?;
            history.fetched.entry(name_checkout(&self.mount.path)).or_default().extend(entries);
            session.write_history(&history)
        })
    }
}
