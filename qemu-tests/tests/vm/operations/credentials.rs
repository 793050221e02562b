//! Tests of join token commands, image signatures and pull secrets. `make suite ONLY=operations` tests joining with tokens.

use anyhow::{Context as _, ensure};
use podium_local_cluster::cluster::GATEWAY;
use podium_local_cluster::registry::{GATEWAY_PORT, content};
use podium_qemu_tests::scenario::{Rig, Scenario, refused};
use rcgen::KeyPair;
use serde_json::{Value, json};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("tokens are made, listed, revoked and renewed", tokens_are_made_listed_revoked_and_renewed),
    ("images need their signature and their login", images_need_their_signature_and_their_login),
];

/// Returns a token's state and remaining uses.
fn token_state(rig: &Rig, name: &str) -> anyhow::Result<Value> {
    let list: Value = serde_json::from_str(&rig.podium(&["token", "list", "--output", "json"])?)?;
    let token = list["tokens"].as_array().into_iter().flatten().find(|it| it["name"] == name);
    token
        .map(|it| json!([it["state"], it["usesLeft"]]))
        .with_context(|| format!("{name} in {list}"))
}

fn tokens_are_made_listed_revoked_and_renewed(rig: &mut Rig) -> anyhow::Result<()> {
    ensure!(token_state(rig, "founding")? == json!(["Open", null]));
    let file = rig.cluster.layout().machine_config().display().to_string();
    let config = rig.podium(&["token", "create", "rack", "--uses", "2", "--config", &file])?;
    ensure!(podium_init::config::decode(&config)?.cluster.join_token.is_some());
    let secret = config.lines().find_map(|line| line.trim().strip_prefix("joinToken: "));
    let secret = secret.context("a token")?.trim_matches(['"', '\'']);
    ensure!(!rig.kubectl.run(&["get", "jointokens", "-o", "json"])?.contains(secret));
    rig.podium(&["token", "revoke", "rack"])?;
    ensure!(token_state(rig, "rack")? == json!(["Revoked", 2]));
    rig.podium(&["token", "renew", "rack"])?;
    ensure!(token_state(rig, "rack")? == json!(["Open", 1]));
    refused(rig.podium(&["token", "revoke", "other"]), "there is no token other")?;
    rig.kubectl.run(&["delete", "jointoken", "rack"]).map(drop)
}

/// Builds a pod that exits immediately.
fn pod(name: &str, image: &str, policy: &str, secrets: &str) -> String {
    format!(
        "---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{scenario: joining}}}}
spec:
  restartPolicy: Never
  imagePullSecrets: [{secrets}]
  containers: [{{name: c, image: '{image}', imagePullPolicy: {policy}, command: ['true']}}]
"
    )
}

/// Waits until the pod's status contains `words`.
fn wait_for_status(rig: &mut Rig, name: &str, words: &str) -> anyhow::Result<()> {
    rig.until(&format!("pod {name} to say {words:?}"), |rig| {
        let status = rig.field("default", &format!("pod/{name}"), ".status")?;
        ensure!(status.contains(words), "{status}");
        Ok(Some(()))
    })
}

/// The local registry needs no password, but the node must treat an image pulled with credentials as private.
fn images_need_their_signature_and_their_login(rig: &mut Rig) -> anyhow::Result<()> {
    let (key, cache) = (KeyPair::generate()?, rig.cluster.layout().cache());
    let registry = rig.cluster.registry().context("the rig has a registry")?;
    for name in ["signed/good", "signed/bad", "private"] {
        registry.push(&content::labelled(&cache, name, name)?)?;
    }
    registry.sign("signed/good", "latest", &key)?;
    let rules = json!([{"images": "docker.io/signed", "keys": [key.public_key_pem()]}]);
    let machine = json!({"certificates": registry.ca_pem()});
    rig.apply_config(0, &format!("imageSignatures: {rules}\nmachine: {machine}"), &[])?;

    let host = format!("{GATEWAY}:{GATEWAY_PORT}");
    let (server, private) = (format!("--docker-server={host}"), format!("{host}/private"));
    let login = [server.as_str(), "--docker-username=ada", "--docker-password=sesame"];
    rig.kubectl.run(&[&["create", "secret", "docker-registry", "login"], &login[..]].concat())?;
    let pods = [
        pod("signed", "signed/good", "IfNotPresent", ""),
        pod("unsigned", "signed/bad", "IfNotPresent", ""),
        pod("owner", &private, "IfNotPresent", "{name: login}"),
    ];
    rig.apply(&pods.concat())?;
    wait_for_status(rig, "signed", "Succeeded")?;
    wait_for_status(
        rig,
        "unsigned",
        "is not signed by a key that imageSignatures has for docker.io/signed",
    )?;
    wait_for_status(rig, "owner", "Succeeded")?;
    // The same login in the legacy format, under a wildcard with a path.
    let entry = json!({"username": "ada", "password": "sesame"});
    let data = json!({format!("*.*.*.*:{GATEWAY_PORT}/private"): entry});
    let (kind, data) =
        ("--type=kubernetes.io/dockercfg", format!("--from-literal=.dockercfg={data}"));
    rig.kubectl.run(&["create", "secret", "generic", "legacy", kind, &data])?;
    let pods = [
        pod("colleague", &private, "Never", "{name: legacy}"),
        pod("other", &private, "Never", ""),
    ];
    rig.apply(&pods.concat())?;
    wait_for_status(rig, "other", "ErrImageNeverPull")?;
    wait_for_status(rig, "colleague", "Succeeded")?;
    rig.kubectl.run(&["delete", "pods", "-l", "scenario=joining"])?;
    rig.kubectl.run(&["delete", "secret", "login", "legacy"]).map(drop)
}
