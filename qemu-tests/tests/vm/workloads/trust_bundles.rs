//! Tests of ClusterTrustBundle projection and PodCertificateRequests.

use podium_qemu_tests::scenario::Rig;
use serde_json::json;

use super::expect_kubectl;

const SIGNER: &str = "example.com/mesh";

fn pod(rig: &Rig, name: &str, source: &serde_json::Value, script: &str) -> anyhow::Result<()> {
    let container = json!({
        "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", script],
        "volumeMounts": [{"name": "v", "mountPath": "/trust"}],
    });
    let volume = json!({"name": "v", "projected": {"sources": [source]}});
    let spec = json!({"containers": [container], "volumes": [volume], "restartPolicy": "Never"});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    rig.apply(&pod.to_string()).map(drop)
}

pub(super) fn a_pod_follows_a_trust_bundle_and_another_waits_for_its_signer(
    rig: &mut Rig,
) -> anyhow::Result<()> {
    let own = json!({"signerName": SIGNER, "keyType": "ED25519", "credentialBundlePath": "own"});
    pod(rig, "proven", &json!({"podCertificate": own}), "true")?;
    let bundle = json!({"name": "roots", "path": "roots", "optional": true});
    let script = "until grep 'BEGIN CERTIFICATE' /trust/roots; do sleep 1; done";
    pod(rig, "trusting", &json!({"clusterTrustBundle": bundle}), script)?;
    expect_kubectl(
        rig,
        &[("wait --for=condition=Ready pod/trusting --timeout=300s", "condition met")],
    )?;
    let authority = ["get", "configmap", "kube-root-ca.crt", "-o", r"jsonpath={.data.ca\.crt}"];
    let bundle = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle", "metadata": {"name": "roots"},
        "spec": {"trustBundle": rig.kubectl.run(&authority)?},
    });
    rig.apply(&bundle.to_string())?;
    let commands = [
        ("get pod trusting", "Completed"),
        ("get podcertificaterequests -o jsonpath={.items[*].spec.signerName}", SIGNER),
        ("get pod proven -o jsonpath={.status.phase}", "Pending"),
    ];
    rig.until("the bundle and the request", |rig| expect_kubectl(rig, &commands).map(Some))?;
    expect_kubectl(rig, &[("delete pod trusting proven --timeout=300s", "deleted")])
}
