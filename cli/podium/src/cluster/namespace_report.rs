//! Client for the API server's per-namespace reports, which need no cluster-wide permission.

use anyhow::Context as _;
use serde::de::DeserializeOwned;

use crate::connect::Api;
use crate::connect::api::{decode, escaped};
use crate::progress;

/// Returns the requested namespace. Without one, returns that of the kubeconfig, and tells the user that the result is
/// limited to it.
pub(super) fn select_namespace<'a>(api: &'a Api, requested: Option<&'a str>) -> &'a str {
    if let Some(namespace) = requested {
        return namespace;
    }
    let namespace = api.namespace();
    progress::note(format!(
        "Showing only the namespace {namespace}, because you lack cluster-wide access. Select another with --namespace."
    ));
    namespace
}

pub(super) fn read<T: DeserializeOwned>(
    api: &Api,
    namespace: &str,
    report: &str,
) -> anyhow::Result<T> {
    api.read(&format!("/podium/v1/namespaces/{}/{report}", escaped(namespace)))
        .and_then(|document| decode(&document))
        .with_context(|| format!("cannot read the {report} of namespace {namespace}"))
}
