//! The arguments that select a built-in volume by its PersistentVolumeClaim.

use clap::Args;
use podium_client::exit::ExitReason;
use podium_types::kind::resources;
use podium_types::trash;

use super::VOLUMES;
use crate::cluster::objects::Claim;
use crate::connect::api::escaped;
use crate::connect::{Api, ClusterArgs};

#[derive(Debug, Args)]
pub(super) struct ClaimArgs {
    #[command(flatten)]
    pub(super) cluster: ClusterArgs,
    /// Name of the PersistentVolumeClaim.
    claim: String,
    /// Namespace of the claim. Defaults to the context's.
    #[arg(long, short)]
    namespace: Option<String>,
}

pub(super) struct Target {
    pub(super) namespace: String,
    pub(super) claim: String,
    /// The URL path of the Allotment or ReplicatedVolume.
    pub(super) path: String,
    pub(super) is_replicated: bool,
}

impl ClaimArgs {
    /// Finds the Allotment or ReplicatedVolume that the claim is bound to.
    pub(super) fn resolve(&self, api: &Api) -> anyhow::Result<Target> {
        let namespace = self.namespace.as_deref().unwrap_or(api.namespace()).to_owned();
        let claim = self.claim.trim_start_matches("pvc/").to_owned();
        let Claim { spec, status, .. } = api.read_as(&format_claim_path(&namespace, &claim))?;
        let ("Bound", Some(volume)) = (status.phase.as_str(), spec.volume_name) else {
            return Err(
                ExitReason::Trouble.because(format!("PVC {namespace}/{claim} is not bound"))
            );
        };
        let volume = api.read(&format!("/api/v1/persistentvolumes/{volume}"))?;
        let key = trash::find_storage(&volume).ok_or_else(|| {
            ExitReason::Usage.because(format!(
                "PVC {namespace}/{claim} has neither a local nor a replicated volume"
            ))
        })?;
        let is_replicated = key.resource == resources::REPLICATED_VOLUMES;
        let collection = if is_replicated { VOLUMES } else { "/apis/podium.dev/v1/allotments" };
        Ok(Target { namespace, claim, path: format!("{collection}/{}", key.name), is_replicated })
    }
}

pub(crate) fn format_claim_path(namespace: &str, name: &str) -> String {
    format!("/api/v1/namespaces/{}/persistentvolumeclaims/{}", escaped(namespace), escaped(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_path_keeps_each_name_in_its_segment() {
        assert_eq!(
            format_claim_path("a/b", "data?x#y"),
            "/api/v1/namespaces/a%2Fb/persistentvolumeclaims/data%3Fx%23y"
        );
    }
}
