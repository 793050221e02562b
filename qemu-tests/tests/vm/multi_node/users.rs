//! Tests that a user's client certificate is accepted, and later revoked, at every API server.

use anyhow::{Context as _, ensure};
use http::Request;
use podium_client::credentials::NewKey;
use podium_client::https::{HttpResponse, HttpsClient};
use podium_qemu_tests::scenario::{Rig, Scenario};
use serde_json::{Value, json};

use super::ALL;

pub(crate) const SCENARIOS: [Scenario; 1] =
    [("a person is let in and out at every machine", a_person_is_let_in_and_out_at_every_machine)];

const PEOPLE: &str = "/apis/podium.dev/v1/people";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn a_person_is_let_in_and_out_at_every_machine(rig: &mut Rig) -> anyhow::Result<()> {
    let admin = rig.cluster.api_of(0)?;
    let person = json!({"metadata": {"name": "anna"}});
    let person = admin.session()?.request("POST", PEOPLE, &person)?.json()?;
    let owner = json!({"apiVersion": "podium.dev/v1", "kind": "Person", "name": "anna",
        "uid": person["metadata"]["uid"], "blockOwnerDeletion": true});
    let binding = json!({
        "metadata": {"name": "anna", "ownerReferences": [owner]},
        "roleRef": {"kind": "ClusterRole", "name": "view"}, "subjects": [{"kind": "User", "name": "anna"}],
    });
    admin.session()?.request("POST", BINDINGS, &binding)?.json()?;
    let NewKey { key_pem, request } = NewKey::make()?;
    let answer = certify(&admin, &request)?;
    ensure!(answer.status == 201, "{}", String::from_utf8_lossy(&answer.body));
    let certificate = String::from_utf8(answer.body)?;

    let mut all = Vec::new();
    for machine in ALL {
        let (address, authority) =
            (rig.cluster.api_address(machine), rig.cluster.fetch_ca(machine)?);
        all.push(HttpsClient::with_client(
            address,
            "127.0.0.1",
            &authority,
            &certificate,
            &key_pem,
        )?);
    }
    let codes = |path: &str| -> anyhow::Result<Vec<u16>> {
        all.iter().map(|api| Ok(api.get(path)?.status)).collect()
    };
    // The other machines apply a write shortly after it commits.
    rig.until("anna reads pods everywhere", |_| Ok((codes(PODS)? == [200; 3]).then_some(())))?;
    ensure!(codes("/api/v1/nodes")? == [403; 3], "anna sees nodes");
    let watch = all[1].session()?.watch(&format!("{PODS}?watch=1&resourceVersion=0"))?;
    let mut watch = watch.map_err(|code| anyhow::anyhow!("the watch was answered with {code}"))?;

    let options = json!({"propagationPolicy": "Foreground"});
    admin.session()?.request("DELETE", &format!("{PEOPLE}/anna"), &options)?.json()?;
    rig.until("anna is nobody anywhere", |_| Ok((codes(PODS)? == [401; 3]).then_some(())))?;
    while let Ok(event) = watch.next_event() {
        event.context("the watch has ended in order, and not because anna was removed")?;
    }
    rig.until("anna's role is gone with her", |rig| {
        let left: Value = rig.cluster.api_of(0)?.get(BINDINGS)?.json()?;
        let left = left["items"].as_array().is_some_and(Vec::is_empty);
        Ok(left.then_some(()))
    })
}

fn certify(api: &HttpsClient, request: &[u8]) -> anyhow::Result<HttpResponse> {
    api.session()?.send(Request::post(format!("{PEOPLE}/anna/certificate")).body(request.to_vec())?)
}
