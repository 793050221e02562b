//! What a pod leaves on this node: removed step by step, and if need be again and again.
//!
//! The records of the pod and of its volumes go last, so that it can begin anew after a restart.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::host::Host;
use crate::interface::PodRef;
use crate::logs::deleted_pods;
use crate::remove_dir;
use crate::volumes::VolumeDirs;

/// When what could not be removed is tried again: soon, since mostly something is about to end, then ever less often,
/// since then somebody has to see to it.
const AGAIN_FIRST: Duration = Duration::from_secs(1);
const AGAIN_LONGEST: Duration = Duration::from_secs(300);

/// Clears away what is left of a pod that the API does not have any more, in the background and until nothing is.
pub(crate) fn clear(host: Arc<Host>, pod: PodRef) {
    tokio::spawn(async move {
        let mut wait = AGAIN_FIRST;
        while let Err(error) = clear_once(&host, &pod).await {
            tracing::warn!(%pod, error, "what is left of a deleted pod is yet to be removed");
            tokio::time::sleep(wait).await;
            wait = AGAIN_LONGEST.min(wait.saturating_mul(2));
        }
    });
}

async fn clear_once(host: &Arc<Host>, pod: &PodRef) -> Result<(), String> {
    host.claims.release(&pod.uid).await?;
    let (host, pod) = (Arc::clone(host), pod.clone());
    let removed = tokio::task::spawn_blocking(move || {
        remove_data(&host, &pod.uid)?;
        remove_traces(&host, &pod)
    });
    removed.await.unwrap_or_else(|error| Err(error.to_string()))
}

/// Removes a pod's own volumes, what its containers wrote, and its folder of this boot. Blocks.
pub(crate) fn remove_data(host: &Host, uid: &str) -> Result<(), String> {
    let folders = VolumeDirs::of(&host.config, uid);
    host.tokens.forget(uid);
    host.certificates.forget(uid);
    host.volumes.take_down(&folders).map_err(|error| error.to_string())?;
    for folder in ["containers", "etc"] {
        remove(&folders.pod.join(folder))?;
    }
    remove(&host.config.shim_dir(uid))
}

/// Puts a pod's logs away, and removes its record. Blocks.
pub(crate) fn remove_traces(host: &Host, pod: &PodRef) -> Result<(), String> {
    let logs = host.config.pod_log_dir(&pod.namespace, &pod.name, &pod.uid);
    if let Err(error) = deleted_pods::keep(&logs, &host.config.kept_log_dir(), SystemTime::now()) {
        tracing::warn!(%pod, %error, "the logs of a deleted pod are not kept");
    }
    remove(&logs)?;
    remove(&host.config.pod_dir(&pod.uid))
}

fn remove(folder: &Path) -> Result<(), String> {
    remove_dir::remove(folder, &[]).map_err(|error| error.to_string())
}
