//! Decides the source of a text file that one service mounts read-only, while another writes its directory.
//!
//! In Docker, the reader sees the changes of both the user and the writer. Here it gets the writer's file, until the
//! user edits the project's.

use std::collections::BTreeMap;

use super::{Claims, find_existing, is_configuration_file, read_annotation};
use crate::files::path_text;
use crate::translate::mounts::{Mount, Source};
use crate::translate::{Context, names};

/// The hash that each file had when its claim was created, by its path in the claim.
type FileHashes = BTreeMap<String, String>;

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
            if self.claims[&root.claim].is_new {
                new_hashes.entry(root.claim.clone()).or_default().insert(path_in_claim, hash);
            } else if read_hashes(context, &root.claim).unwrap_or_default().get(&path_in_claim)
                != Some(&hash)
            {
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

/// Without a readable record, the files come from the project, with a warning.
fn read_hashes(context: &Context<'_>, claim: &str) -> Option<FileHashes> {
    let text = read_annotation(find_existing(context, claim)?, names::FILES)?;
    serde_json::from_str(text).ok()
}
