//! Records the files that `podium stack cp` writes into the source of their own bind mount. The next deployment would
//! otherwise take them for edits, and bring back what a service has deleted since.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use podium_compose::{BindMount, Location, names};
use serde_json::Value;

use super::listing::{self, Listing};
use super::read_project;
use super::record::Record;
use super::session::Session;
use crate::cluster::objects::Claim;
use crate::cluster::volumes::copy::create_helpers;
use crate::stack::namespace::Namespace;

/// A copy out of a bind mount's claim, which has not started yet.
pub(in crate::stack) struct Fetch {
    mount: BindMount,
    /// The copied path, below the mount.
    part: PathBuf,
    before: Listing,
}

impl Fetch {
    /// Returns `None` unless a copy of `path` in the claim to `target` can reach the mount's source. `project_directory`
    /// stands in for that of a claim that has never had files from the project.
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
        let source = metadata
            .annotation(names::LOCAL_PATH)
            .map_or_else(|| project_directory.join(portable), PathBuf::from);
        let (source, target) = (std::path::absolute(source)?, std::path::absolute(target)?);
        let is_file = kind == "file";
        let in_claim = BindMount::locate_in_claim(is_file);
        let (Ok(part), true) = (
            path.strip_prefix(&in_claim),
            target.starts_with(&source) || source.starts_with(&target),
        ) else {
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
        let helpers = create_helpers();
        helpers.clean_up_on_signal(|| {
            let session =
                Session::start(namespace, &helpers, std::slice::from_ref(spec), &self.mount)?;
            let mut record = session.read_record(namespace)?;
            record.extend(entries);
            session.write_record(&record)
        })
    }
}
