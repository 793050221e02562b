//! Helpers shared by the workload controllers.
//!
//! - [`ownership`]: matching by selector and owner reference; adoption and release.
//! - [`counts`]: replica counts from the cache's aggregates.
//! - [`pods`]: pod creation with deterministic names, pod deletion, and their Events.
//! - [`history`]: template history as ControllerRevisions.
//! - [`status`]: status updates, skipped if unchanged and batched during churn.

pub(crate) mod counts;
pub(crate) mod history;
pub(crate) mod ownership;
pub(crate) mod pods;
pub(crate) mod status;

use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Reads an annotation of a fully cached object.
pub(crate) fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
