//! The workloads that the earlier release creates, and checks that they still work.

use anyhow::ensure;
use serde_json::Value;

use super::text;
use crate::scenario::{Rig, http_get, project};
use crate::tools::Tool;

const CHART: &str = "qemu-tests/fixtures/clients/chart";
pub const VOLUMES: [&str; 2] = ["local", "replicated"];

/// A Deployment with a Service, a ConfigMap and a Secret.
pub fn deploy_core(rig: &mut Rig) -> anyhow::Result<()> {
    apply(rig, include_str!("core.yaml"))?;
    verify_core(rig)
}

pub fn verify_core(rig: &mut Rig) -> anyhow::Result<()> {
    let script = "cat /login/password; timeout 20 wget -qO- http://site/";
    let output = shell(rig, "deployment/site", script)?;
    ensure!(output == "swordfishwelcome", "the Secret and the Service returned {output:?}");
    Ok(())
}

/// An Ingress, and a CRD with two objects.
pub fn deploy_extensions(rig: &mut Rig) -> anyhow::Result<()> {
    apply(rig, include_str!("extensions.yaml"))
}

pub fn verify_ingress(rig: &mut Rig) -> anyhow::Result<()> {
    for machine in 0..rig.cluster.machine_count() {
        let address = rig.forward_port(machine, 80)?;
        rig.until("the Ingress", |_| {
            let response = http_get(address, "/")?;
            ensure!(response.ends_with("welcome"), "{response}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}

/// Installs or upgrades the Helm release, and returns its new revision.
pub fn deploy_chart(rig: &Rig) -> anyhow::Result<Option<u64>> {
    let layout = rig.cluster.layout();
    let helm = Tool::helm(&layout.cache(), 37, &layout.kubeconfig())?;
    let chart = text(&project().join(CHART));
    let output = helm.run(&["upgrade", "--install", "--wait", "-o", "json", "shop", &chart])?;
    Ok(serde_json::from_str::<Value>(&output)?["version"].as_u64())
}

/// Creates the [`VOLUMES`], each with a file `data` of random text.
pub fn deploy_volumes(rig: &mut Rig) -> anyhow::Result<()> {
    apply(rig, include_str!("volumes.yaml"))?;
    for volume in VOLUMES {
        shell(
            rig,
            "files-0",
            &format!("head -c 4096 /dev/urandom | base64 >/{volume}/data; sync"),
        )?;
    }
    wait_for_replicas(rig)
}

pub fn wait_for_replicas(rig: &mut Rig) -> anyhow::Result<()> {
    rig.wait_for_copies("replicated-files-0").map(drop)
}

pub fn read_volumes(rig: &mut Rig) -> anyhow::Result<Vec<String>> {
    VOLUMES.iter().map(|volume| shell(rig, "files-0", &format!("cat /{volume}/data"))).collect()
}

/// Retries, because a custom resource is rejected until its CRD is established.
pub fn apply(rig: &mut Rig, manifest: &str) -> anyhow::Result<()> {
    rig.until("the manifest to be accepted", |rig| rig.apply(manifest).map(|_| Some(())))
}

pub fn shell(rig: &mut Rig, pod: &str, script: &str) -> anyhow::Result<String> {
    rig.until(&format!("`{script}` in {pod}"), |rig| {
        rig.strict_shell("default", pod, script).map(Some)
    })
}
