//! What every controller of a workload does, said once.
//!
//! - [`ownership`]: which pods and other objects are a workload's, by selector and owner reference; adopting and releasing.
//! - [`counts`]: how many of its pods serve, from the world's tallies.
//! - [`pods`]: pods made from a template under names that follow from the decision, pods deleted, and what users are told of both.
//! - [`history`]: the templates that it has had, as ControllerRevisions.
//! - [`status`]: a status, written only if it is another, and not at every pod of thousands.

pub(crate) mod counts;
pub(crate) mod history;
pub(crate) mod ownership;
pub(crate) mod pods;
pub(crate) mod status;

use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// An annotation of an object that is kept whole.
pub(crate) fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
