//! The user's decisions about files that have changed both in the project and in their claim.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use podium_client::exit::ExitReason;
use podium_compose::{BindMount, Stack};

use super::comparison::Comparison;
use super::{format_paths, join};
use crate::confirm::Confirmation;
use crate::progress;
use crate::stack::lifecycle;
use crate::stack::namespace::Namespace;
use crate::stack::objects::{CLAIM, Object};
use crate::stack::plan::list_mounted_claims;

#[derive(Debug, Args)]
pub(in crate::stack) struct Resolutions {
    /// Never deploy the edits that were made so far at or below this path of a bind mount.
    #[arg(long, value_name = "PATH", hide_short_help = true)]
    skip_edits: Vec<PathBuf>,
    /// Destructive: deploy this edited file of a bind mount, also if a service has changed it.
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    overwrite_file: Vec<PathBuf>,
    /// Destructive: delete the files below this path of a bind mount that the project no longer has, unless a service has changed them.
    #[arg(long, value_name = "PATH", hide_short_help = true)]
    delete_missing: Vec<PathBuf>,
    /// Destructive: move the claim of the bind mount with this source to the trash, and start from the project's files.
    #[arg(long, value_name = "PATH", hide_short_help = true)]
    reset: Vec<PathBuf>,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl Resolutions {
    /// Refuses a path that is in no bind mount, so that a typing error does not pass as a decision.
    pub(in crate::stack) fn check(&self, stack: &Stack) -> anyhow::Result<()> {
        let refuse = |path: &Path, problem: &str| {
            Err(ExitReason::Usage.because(format!("{} {problem}", path.display())))
        };
        for path in self.overwrite_file.iter().chain(&self.skip_edits).chain(&self.delete_missing) {
            if !path.exists()
                || !stack.bind_mounts.iter().any(|mount| locate(path, mount).is_some())
            {
                return refuse(path, "is not in a bind mount that has a claim");
            }
        }
        if let Some(path) = self.overwrite_file.iter().find(|path| path.is_dir()) {
            return refuse(
                path,
                "is a directory. --overwrite-file takes single files, because a mix of two versions would damage a database; --reset replaces a whole mount",
            );
        }
        match self
            .reset
            .iter()
            .find(|path| !stack.bind_mounts.iter().any(|mount| is_source(path, mount)))
        {
            Some(path) => refuse(path, "is not the source of a bind mount that has a claim"),
            None => Ok(()),
        }
    }

    pub(in crate::stack) fn confirm(&self) -> anyhow::Result<()> {
        for path in &self.overwrite_file {
            progress::note(format!(
                "what the services have written to {} will be lost",
                path.display()
            ));
        }
        for path in &self.reset {
            progress::note(format!(
                "the claim of {} will be deleted, with all that the services have written",
                path.display()
            ));
        }
        for path in &self.delete_missing {
            progress::note(format!(
                "the deployed files that {} no longer has will be deleted",
                path.display()
            ));
        }
        if self.overwrite_file.is_empty() && self.reset.is_empty() && self.delete_missing.is_empty()
        {
            Ok(())
        } else {
            self.confirmation.require("Continue?")
        }
    }

    /// Lists the parts of a mount whose edits are dropped.
    pub(super) fn list_skipped(&self, mount: &BindMount) -> Vec<PathBuf> {
        self.skip_edits.iter().filter_map(|path| locate(path, mount)).collect()
    }

    pub(super) fn list_overwritten(&self, mount: &BindMount) -> Vec<PathBuf> {
        self.overwrite_file.iter().filter_map(|path| locate(path, mount)).collect()
    }

    /// Lists the parts of a mount whose missing files are deleted.
    pub(super) fn list_pruned(&self, mount: &BindMount) -> Vec<PathBuf> {
        self.delete_missing.iter().filter_map(|path| locate(path, mount)).collect()
    }

    pub(in crate::stack) fn resets(&self, mount: &BindMount) -> bool {
        self.reset.iter().any(|path| is_source(path, mount))
    }

    /// Stops the services of the claims to reset, and deletes those. Returns whether there were any.
    pub(in crate::stack) fn delete_claims(
        &self,
        namespace: &Namespace<'_>,
        stack: &Stack,
        live: &[Object],
        limit: Duration,
    ) -> anyhow::Result<bool> {
        let names: Vec<&str> = stack
            .bind_mounts
            .iter()
            .filter(|mount| self.resets(mount))
            .map(|mount| mount.claim.as_str())
            .collect();
        let claims: Vec<&Object> = live
            .iter()
            .filter(|object| object.kind == CLAIM && names.contains(&object.name()))
            .collect();
        if claims.is_empty() {
            return Ok(false);
        }
        let is_user = |object: &&Object| {
            object.belongs_to(namespace.name)
                && list_mounted_claims([*object].into_iter())
                    .iter()
                    .any(|claim| names.contains(claim))
        };
        lifecycle::stop(
            namespace,
            &Vec::from_iter(live.iter().filter(is_user).cloned()),
            None,
            limit,
        )?;
        // A pod that has ended still keeps its claims from being deleted.
        let mut pods: Vec<Object> = namespace.list_labelled(&["Pod"])?;
        pods.retain(|pod| {
            pod.as_pod()
                .is_some_and(|pod| pod.spec.list_named_claims().any(|claim| names.contains(&claim)))
        });
        namespace.delete(&[pods.iter().collect(), claims].concat(), Instant::now() + limit)?;
        Ok(true)
    }
}

/// Resolves the symbolic links of a path, also if its last part is missing.
fn resolve(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.canonicalize()
        .ok()
        .or_else(|| Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?)))
}

fn is_source(path: &Path, mount: &BindMount) -> bool {
    resolve(path).is_some_and(|path| Some(path) == resolve(&mount.path))
}

/// Returns the part of a mount that a path on this computer stands for.
fn locate(path: &Path, mount: &BindMount) -> Option<PathBuf> {
    let (path, root) = (resolve(path)?, resolve(&mount.path)?);
    if root.starts_with(&path) {
        Some(PathBuf::new())
    } else {
        path.strip_prefix(root).ok().map(Path::to_owned)
    }
}

/// Returns a part of a mount as an argument for a shell.
fn quote(mount: &BindMount, part: &Path) -> String {
    shlex::try_quote(&join(&mount.path, part).to_string_lossy()).unwrap_or_default().into_owned()
}

/// `missing` has the paths that have left the project, and that are still in the claim.
pub(super) fn describe_missing(mount: &BindMount, missing: &BTreeSet<PathBuf>) -> String {
    let source = quote(mount, Path::new(""));
    let advice = if missing.contains(Path::new("")) {
        format!("`--reset {source}` to start anew")
    } else {
        format!("`--delete-missing {source}` to delete that too")
    };
    format!(
        "{}: the project no longer has {}, but claim {} keeps it; deploy with {advice}",
        mount.location,
        format_paths(mount, missing),
        mount.claim
    )
}

pub(super) fn describe_conflicts(
    mount: &BindMount,
    Comparison { conflicts, type_conflicts, outdated, .. }: &Comparison,
) -> String {
    if !type_conflicts.is_empty() {
        return format!(
            "{} would need a directory where claim {} has a file, or the reverse. Rename one of them, or pass --skip-edits with the path",
            format_paths(mount, type_conflicts),
            mount.claim
        );
    }
    let advice = match conflicts
        .first()
        .filter(|_| conflicts.len() == 1)
        .map(|path| quote(mount, path))
    {
        Some(file) => format!(
            "Deploy with `--skip-edits {file}` to keep the claim's version, or with `--overwrite-file {file}` to replace it"
        ),
        // The other edits may belong to another version of a database.
        None => format!(
            "Deploy with `--skip-edits {0}` to keep the claim as it is, or with `--reset {0}` to replace all of it with the project's files. For files that do not belong together, --skip-edits and --overwrite-file decide one at a time",
            quote(mount, Path::new(""))
        ),
    };
    if !outdated.is_empty() {
        return format!(
            "claim {} has a later version of {} than this copy of the project, which may need an update. {advice}",
            mount.claim,
            format_paths(mount, outdated)
        );
    }
    format!(
        "{} changed both in the project and in claim {}. {advice}",
        format_paths(mount, conflicts),
        mount.claim
    )
}
