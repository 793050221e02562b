//! External volumes: claims that the stack uses, but neither creates nor deletes.

use std::collections::BTreeSet;

use podium_types::k8s::api::core::v1::PersistentVolumeClaim;

use super::{Claim, Claims, DATA, find_existing, read_annotation, strip_project_prefix};
use crate::error::ErrorKind;
use crate::translate::section::Section;
use crate::translate::{Context, archive, names};

/// Bounds the search for the origin of a clone, because deleted and recreated claims can form a cycle.
const CLONE_DEPTH_MAX: usize = 16;

pub(in crate::translate) fn list_external(context: &Context<'_>) -> BTreeSet<String> {
    let volumes = context.project.external_volumes.iter();
    volumes.map(|docker_name| name_claim(context, docker_name)).collect()
}

pub(super) fn name_claim(context: &Context<'_>, docker_name: &str) -> String {
    match find_existing(context, docker_name) {
        Some(_) => docker_name.to_owned(),
        None => names::unique(strip_project_prefix(context, docker_name)),
    }
}

impl Claims {
    /// Adds the PVC of an `external` volume, which must exist. The path of its data is `x-podium.directory`, or else
    /// follows from the PVC's origin.
    pub(super) fn add_external(&mut self, context: &Context<'_>, name: &str, volume: &Section<'_>) {
        let existing = find_existing(context, name);
        if existing.is_none() && context.settings.existing.is_some() {
            let advice = "create that claim, or remove `external` to have it created".to_owned();
            volume.fail(ErrorKind::MissingExternal {
                kind: "claim",
                name: name.to_owned(),
                advice,
            });
        }
        let configured =
            volume.section("x-podium").and_then(|extension| extension.text("directory"));
        let data_path = match (configured, existing) {
            (Some(directory), _) => Some(if directory == "." { String::new() } else { directory }),
            (None, Some(claim)) => find_data_path(context, claim),
            (None, None) => Some(String::new()),
        };
        if data_path.is_none() {
            volume.fail(ErrorKind::UnknownLayout(name.to_owned()));
        }
        let claim = Claim {
            name: name.to_owned(),
            data_path: data_path.unwrap_or_default(),
            seed: Vec::new(),
            object: None,
            new_secrets: Vec::new(),
            is_new: false,
            location: volume.node.location.clone(),
        };
        self.claims.entry(name.to_owned()).or_insert(claim);
    }
}

/// Returns the path of the data in a PVC, which is empty for its root. A PVC that a stack created, or a clone of one,
/// has it in a subdirectory. Returns `None` if the PVC is a copy of an unknown volume.
fn find_data_path<'a>(
    context: &Context<'a>,
    mut claim: &'a PersistentVolumeClaim,
) -> Option<String> {
    for _ in 0..CLONE_DEPTH_MAX {
        match read_annotation(claim, names::SOURCE).map(|source| source.split_once(' ')) {
            Some(Some(("file", _))) => return Some(format!("{DATA}/{}", archive::FILE)),
            Some(_) => return Some(DATA.to_owned()),
            None => {}
        }
        let Some(origin) = claim.spec.as_ref().and_then(|spec| spec.data_source.as_ref()) else {
            return Some(String::new());
        };
        if origin.kind != "PersistentVolumeClaim" {
            return None;
        }
        claim = find_existing(context, &origin.name)?;
    }
    None
}
