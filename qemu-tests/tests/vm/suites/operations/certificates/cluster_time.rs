//! Runs kubectl and `podium` in a pod, where they verify certificates by the cluster's time. Both are static binaries,
//! so the time that they read on the host cannot be changed.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use podium_client::credentials;
use podium_init::Architecture;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::registry::content::busybox_for;
use podium_qemu_tests::scenario::Rig;
use podium_qemu_tests::tools::Tool;
use serde_json::json;

const IMAGE: &str = "docker.io/podium-test/clients:1";

/// Writes an image archive with both programs, and returns its path.
pub(super) fn write_image(layout: &Layout) -> anyhow::Result<PathBuf> {
    let cache = layout.cache();
    let kubectl = Tool::kubectl(&cache, 37, &layout.kubeconfig())?;
    let podium = std::env::var_os("PODIUM").context("PODIUM must be set to the CLI binary")?;
    let image = busybox_for(&cache, "podium-test/clients", Architecture::HOST)?
        .with("bin/kubectl", kubectl.program())?
        .with("bin/podium", Path::new(&podium))?;
    let archive = cache.join("clients.tar");
    image.write_archive(IMAGE, &archive)?;
    Ok(archive)
}

/// Stores the administrator's credentials and a user's kubeconfig for the pods.
pub(super) fn store_credentials(rig: &Rig, kubeconfig: &Path) -> anyhow::Result<()> {
    let directory = rig.cluster.layout().cluster();
    let files =
        credentials::FILES.map(|name| format!("--from-file={}", directory.join(name).display()));
    let kubeconfig = format!("--from-file=kubeconfig={}", kubeconfig.display());
    let mut arguments = vec!["create", "secret", "generic", "credentials", &kubeconfig];
    arguments.extend(files.iter().map(String::as_str));
    rig.kubectl.run(&arguments).map(drop)
}

/// Runs kubectl with the stored kubeconfig, and returns its output.
pub(super) fn run_kubectl(rig: &mut Rig, arguments: &str) -> anyhow::Result<String> {
    let connection = "--kubeconfig /credentials/kubeconfig --server https://127.0.0.1:6443";
    run_on_voter(rig, &format!("kubectl {connection} {arguments}"))
}

/// Runs `podium` as the administrator, and returns its output.
pub(super) fn run_podium(rig: &mut Rig, arguments: &str) -> anyhow::Result<String> {
    let connection = "--credentials /copy --endpoint 127.0.0.1:6443";
    // `podium` writes to the directory of the credentials.
    let copy = "mkdir /copy && cp /credentials/* /copy";
    run_on_voter(rig, &format!("{copy} && podium {arguments} {connection}"))
}

fn run_on_voter(rig: &mut Rig, script: &str) -> anyhow::Result<String> {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"},
        "spec": {
            "nodeName": "n1", "hostNetwork": true, "restartPolicy": "Never",
            "volumes": [{"name": "credentials", "secret": {"secretName": "credentials", "defaultMode": 0o600}}],
            "containers": [{
                "name": "client", "image": IMAGE, "imagePullPolicy": "IfNotPresent",
                "command": ["sh", "-c", script],
                "volumeMounts": [{"name": "credentials", "mountPath": "/credentials"}],
            }],
        },
    });
    rig.apply(&pod.to_string())?;
    let phase = rig.until(script, |rig| {
        let phase = rig.field("default", "pod/client", ".status.phase")?;
        Ok(["Succeeded", "Failed"].contains(&phase.as_str()).then_some(phase))
    })?;
    let output = rig.kubectl.run(&["logs", "client"])?;
    ensure!(phase == "Succeeded", "{script}: {output}");
    rig.kubectl.run(&["delete", "pod/client"])?;
    Ok(output)
}
