//! Reads the annotations in which earlier deployments have described a claim.
//!
//! An invalid one is an error. If it counted as missing, a service could silently start with other data.

use std::collections::{BTreeMap, BTreeSet};

use podium_remedy::{Remedy, remedy};
use podium_types::k8s::api::core::v1::PersistentVolumeClaim;

use super::read_annotation;
use crate::error::ErrorKind;
use crate::translate::{Context, names};

/// The value of [`names::TARGETS`]: the paths in containers, by the directory of the claim.
pub(super) type Targets = BTreeMap<String, BTreeSet<String>>;

/// Returns no targets if the annotation is missing, or has been reported as invalid.
pub(super) fn read_targets(context: &Context<'_>, claim: &PersistentVolumeClaim) -> Targets {
    let Some(text) = read_annotation(claim, names::TARGETS) else { return Targets::new() };
    serde_json::from_str(text).unwrap_or_else(|error| {
        let remedy = format!(
            "Without it, a renamed volume or directory would start empty. Restore its value; or make sure that none was \
             renamed since the last deployment, and run {}", advise_removal(context, claim, names::TARGETS)
        );
        report_invalid(context, claim, names::TARGETS, error.to_string(), remedy);
        Targets::new()
    })
}

/// Reports each claim whose [`names::SOURCE`] has none of the known forms.
pub(super) fn check_sources(context: &Context<'_>) {
    for claim in context.settings.existing.iter().flat_map(|existing| &existing.claims) {
        let Some(source) = read_annotation(claim, names::SOURCE) else { continue };
        if matches!(
            source.split_once(' '),
            Some(("volume" | "directory" | "file" | "anonymous", _))
        ) {
            continue;
        }
        let remedy = "Set the annotation to what the claim holds: `volume NAME`, \
                      `directory PATH`, `file PATH` or `anonymous SERVICE:TARGET`";
        let cause = format!("unknown source {source:?}");
        report_invalid(context, claim, names::SOURCE, cause, remedy.to_owned());
    }
}

/// Returns the command that removes an annotation.
fn advise_removal(context: &Context<'_>, claim: &PersistentVolumeClaim, key: &str) -> Remedy {
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    remedy!(
        "`kubectl annotate -n {namespace} pvc {name} {key}-`",
        namespace = context.project.name,
        name,
        key
    )
}

fn report_invalid(
    context: &Context<'_>,
    claim: &PersistentVolumeClaim,
    annotation: &'static str,
    cause: String,
    remedy: String,
) {
    let claim = claim.metadata.name.clone().unwrap_or_default();
    let kind = ErrorKind::InvalidAnnotation {
        claim,
        annotation,
        cause: cause.into(),
        remedy: remedy.into(),
    };
    context.report.fail(context.project.root.location.error(kind));
}
