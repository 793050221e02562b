//! The `clusterTrustBundle` projected volume source: merges the certificates of the selected bundles into one file.
//!
//! Certificates are deduplicated and sorted bytewise, so the file only changes when the set of trust anchors does.

use std::collections::BTreeSet;

use podium_types::k8s::api::certificates::v1::ClusterTrustBundle;
use podium_types::k8s::api::core::v1::ClusterTrustBundleProjection;
use podium_types::kinds::certificates::{cluster_trust_bundle, pem};
use podium_types::{LabelSelector, to_value};

use super::VolumeError;
use crate::interface::ObjectReader;

/// Returns the content of the projected trust bundle file. It is empty if the source is optional and no
/// ClusterTrustBundle matches.
pub(super) fn anchors(
    objects: &dyn ObjectReader,
    source: &ClusterTrustBundleProjection,
) -> Result<String, VolumeError> {
    let bundles = select_bundles(objects, source)?;
    if bundles.is_empty() && source.optional != Some(true) {
        let signer = source.signer_name.as_deref().unwrap_or_default();
        return Err(VolumeError::Missing(match &source.name {
            Some(name) => format!("clustertrustbundle {name:?} not found"),
            None => format!("no clustertrustbundle of the signer {signer:?} matches labelSelector"),
        }));
    }
    let mut anchors = BTreeSet::new();
    for ClusterTrustBundle { metadata, spec } in bundles {
        anchors.extend(pem::read(&spec.trust_bundle).map_err(|error| {
            let name = metadata.name.unwrap_or_default();
            VolumeError::Invalid(format!("clustertrustbundle {name:?}: {error}"))
        })?);
    }
    Ok(pem::write(anchors))
}

/// Returns the ClusterTrustBundles that a source selects: by name, or else by signer and labels.
fn select_bundles(
    objects: &dyn ObjectReader,
    source: &ClusterTrustBundleProjection,
) -> Result<Vec<ClusterTrustBundle>, VolumeError> {
    if let Some(name) = &source.name {
        let mut bundles = objects.trust_bundles(name);
        bundles.retain(|bundle| bundle.metadata.name == source.name);
        return Ok(bundles);
    }
    let selector =
        LabelSelector::from_object(&to_value(&source.label_selector).unwrap_or_default())
            .map_err(|error| VolumeError::Invalid(format!("labelSelector: {error}")))?;
    let signer = source.signer_name.as_deref().unwrap_or_default();
    let mut bundles = objects.trust_bundles(&cluster_trust_bundle::prefix(signer));
    bundles.retain(|bundle| {
        let labels = bundle.metadata.labels.as_ref();
        selector.matches_labels(|key| labels?.get(key).map(String::as_str))
    });
    Ok(bundles)
}
