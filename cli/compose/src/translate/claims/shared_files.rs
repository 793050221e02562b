//! Decides the source of a text file that one service mounts read-only, while another writes its directory.
//!
//! In Docker, the reader sees the changes of both the user and the writer. Here it gets the writer's file, until the
//! user edits the project's.

use std::collections::BTreeMap;

use super::records::{FileHashes, read_hashes};
use super::{Claims, find_existing, is_configuration_file};
use crate::files::path_text;
use crate::translate::mounts::{Mount, Source};
use crate::translate::{Context, names};

impl Claims {
    /// Finds the text files that are mounted read-only from a directory with a PVC, and that the user has changed or
    /// added since that PVC was created. Those are taken from the project. For a new PVC, records the files' hashes for
    /// this comparison.
    pub(super) fn find_project_files(&mut self, context: &Context<'_>, mounts: &[&Mount]) {
        let mut new_hashes: BTreeMap<String, FileHashes> = BTreeMap::new();
        for mount in mounts.iter().filter(|mount| mount.is_read_only) {
            let Source::Local { path, .. } = &mount.source else { continue };
            let Some(root) = self.find_claimed_path(path) else { continue };
            if root.is_file || !is_configuration_file(context, path) {
                continue;
            }
            let path_in_claim = path_text(&root.to_path_in_claim(path));
            // The file has just been read.
            let hash = names::hash(&context.files.read(path).unwrap_or_default());
            let Some(existing) = find_existing(context, &root.claim) else {
                new_hashes.entry(root.claim.clone()).or_default().insert(path_in_claim, hash);
                continue;
            };
            if read_hashes(context, existing).get(&path_in_claim) != Some(&hash) {
                self.project_files.insert(path.clone());
            }
        }
        for (name, claim) in &mut self.claims {
            if let Some(hashes) = new_hashes.get(name) {
                claim.annotate(names::FILES, serde_json::json!(hashes).to_string());
            }
        }
    }
}
