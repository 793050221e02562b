//! Tests of automatic certificates against Pebble, the ACME test server of Let's Encrypt.

mod dns_challenge;

use anyhow::{Context as _, ensure};
use podium_client::https::HttpsClient;
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, SHOP, Scenario};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::json;

pub(crate) const SCENARIOS: &[Scenario] =
    &[("the gateway obtains and replaces a certificate by ACME", certificate_is_issued)];

const DIRECTORY_PORT: u16 = 14000;
const MANAGEMENT_PORT: u16 = 15000;

/// Runs Pebble on n1, where it validates challenges against n2, and selects it as the cluster's CA. Returns its root certificate.
fn start_pebble(
    rig: &mut Rig,
    arguments: &[&str],
    validity_seconds: u32,
) -> anyhow::Result<CertificateDer<'static>> {
    let image = content::pebble(&rig.cluster.layout().cache())?;
    rig.cluster.registry().context("the cluster has no registry")?.push(&image)?;
    let address = rig.cluster.address(0).to_string();
    let tls = rcgen::generate_simple_self_signed([address.clone()])?;
    let config = json!({"pebble": {
        "listenAddress": format!(":{DIRECTORY_PORT}"), "managementListenAddress": format!(":{MANAGEMENT_PORT}"),
        "certificate": "/pebble/tls.crt", "privateKey": "/pebble/tls.key", "httpPort": 80, "certificateValidityPeriod": validity_seconds,
    }});
    let metadata = json!({"name": "pebble", "namespace": "gateway"});
    let items = json!([
        {"apiVersion": "v1", "kind": "Secret", "metadata": metadata,
         "stringData": {"config.json": config.to_string(), "tls.crt": tls.cert.pem(), "tls.key": tls.signing_key.serialize_pem()}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {
            "nodeName": "n1", "hostNetwork": true, "terminationGracePeriodSeconds": 1,
            "hostAliases": [{"ip": rig.cluster.address(1), "hostnames": ["shop.example.org"]}],
            "volumes": [{"name": "config", "secret": {"secretName": "pebble"}}],
            "containers": [{
                "name": "pebble", "image": "pebble", "command": ["/bin/pebble", "-strict", "-config", "/pebble/config.json"], "args": arguments,
                // By default, Pebble delays validation and rejects nonces at random.
                "env": [{"name": "PEBBLE_VA_NOSLEEP", "value": "1"}, {"name": "PEBBLE_WFE_NONCEREJECT", "value": "0"},
                        {"name": "PEBBLE_AUTHZREUSE", "value": "100"}],
                "readinessProbe": {"tcpSocket": {"port": DIRECTORY_PORT}, "periodSeconds": 1},
                "volumeMounts": [{"name": "config", "mountPath": "/pebble"}],
            }],
        }},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "gateway-acme", "namespace": "kube-system"}, "data": {
            "directory": format!("https://{address}:{DIRECTORY_PORT}/dir"), "ca.crt": tls.cert.pem(),
            "acceptTermsOfService": "true", "email": "admin@example.org",
        }},
    ]);
    rig.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
    rig.wait_for_pods("gateway", &["pebble"])?;
    let management =
        HttpsClient::new(rig.forward_port(0, MANAGEMENT_PORT)?, &address, &tls.cert.pem())?;
    rig.until("Pebble's root certificate", |_| {
        Ok(Some(CertificateDer::from_pem_slice(&management.get("/roots/0")?.body)?))
    })
}

/// Waits for the Ingress's Secret, and returns its certificate chain in base64.
fn wait_for_certificate(rig: &mut Rig) -> anyhow::Result<String> {
    rig.until("the certificate", |rig| {
        let failures = ["get", "events", "--field-selector=reason=CertificateFailed"];
        let failures = rig.kubectl_in("gateway", &failures)?;
        if failures.contains("CertificateFailed") {
            return Ok(Some(Err(anyhow::anyhow!(failures))));
        }
        Ok(Some(Ok(rig.field("gateway", "secret/shop", r".data.tls\.crt")?)))
    })?
}

fn certificate_is_issued(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["delete", "namespace/gateway", "--ignore-not-found", POD_LIMIT])?;
    rig.apply(SHOP)?;
    let root = start_pebble(rig, &[], 86_400)?;
    rig.kubectl_in("gateway", &["annotate", "ingress/shop", "gateway.podium.dev/acme=true"])?;
    let first = wait_for_certificate(rig)?;
    for machine in [0, 1] {
        ensure!(rig.visit(machine, &root)?.ask()? == "first");
    }
    // The second order uses the stored account and an authorization that is already valid.
    rig.kubectl_in("gateway", &["delete", "secret/shop"])?;
    // A change of the ConfigMap ends the backoff that follows every order.
    let patch = r#"--patch={"data": {"email": "other@example.org"}}"#;
    rig.kubectl_in("kube-system", &["patch", "configmap/gateway-acme", patch])?;
    ensure!(wait_for_certificate(rig)? != first, "the deleted certificate came back");
    rig.visit(1, &root).map(drop)
}
