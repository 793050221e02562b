//! API extension suite: an operator with a two-version CRD, three webhooks, certificate rotation, a finalizer and leader election is
//! upgraded, and then so is the cluster, while a client creates objects in both versions without retries.
//!
//! `make suite ONLY=extensions` runs it. The operator is in `fixtures/clients/kube/src/bin/kettles`.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_qemu_tests::client_compat::kettles;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, blank, image};
use podium_qemu_tests::tools::Tool;
use podium_qemu_tests::versions::NextVersion;
use serde_json::{Value, json};

const DEFINITION: &str = "customresourcedefinition/kettles.example.org";
/// Interval between object creations.
const CREATE_INTERVAL: Duration = Duration::from_secs(2);
/// Upgrade timeout for three machines on real hardware.
const UPGRADE_LIMIT: Duration = Duration::from_secs(240);

const SCENARIOS: [Scenario; 5] = [
    ("the operator installs its kind, and its webhooks and rules hold in both versions", it_begins),
    ("no write fails while it renews its certificate", it_renews_its_certificate),
    ("nor while it is upgraded to store the other version", it_is_upgraded),
    ("no kettle is missed while the cluster is upgraded", the_cluster_is_upgraded),
    ("the kind ends when the operator has let each kettle go", the_kind_ends),
];

const OPERATOR: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: kettles}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: kettles, namespace: kettles}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: kettles}
rules:
- {apiGroups: [example.org], resources: [kettles, kettles/status], verbs: [list, watch, patch]}
- {apiGroups: [''], resources: [configmaps, secrets], verbs: [get, list, watch, create, patch]}
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
- apiGroups: [apiextensions.k8s.io, admissionregistration.k8s.io]
  resources: [customresourcedefinitions, mutatingwebhookconfigurations, validatingwebhookconfigurations]
  verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: kettles}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: kettles}
subjects: [{kind: ServiceAccount, name: kettles, namespace: kettles}]
---
apiVersion: v1
kind: Service
metadata: {name: kettles, namespace: kettles}
spec: {selector: {app: kettles}, ports: [{port: 443, targetPort: 8443}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kettles, namespace: kettles}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: kettles}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: kettles, namespace: kettles}
spec:
  replicas: 2
  selector: {matchLabels: {app: kettles}}
  template:
    metadata: {labels: {app: kettles}}
    spec:
      serviceAccountName: kettles
      containers:
      - name: operator
        image: kettles
        imagePullPolicy: IfNotPresent
        command: [/operator, STORED]
        readinessProbe: {tcpSocket: {port: 8443}, periodSeconds: 2}
";

#[test]
fn operator_survives_renewal_and_upgrades() -> anyhow::Result<()> {
    let options = ClusterOptions { machines: 3, firmware: Firmware::Uefi, ..blank("extensions")? };
    let operator = kettles(&options.layout.cache())?;
    let mut rig = Rig::boot(&options)?;
    rig.cluster.registry().context("no registry")?.push(&operator)?;
    let ran = rig.run(&SCENARIOS);
    // An operator that loses its Lease exits, and its webhooks fail until it has restarted.
    let pods = ["get", "pods", "-n", "kettles", "-o", "wide"];
    let logs = ["logs", "-n", "kettles", "-l", "app=kettles", "--tail=40"];
    let show = |arguments: &[&str]| rig.kubectl.run(arguments).unwrap_or_default();
    ran.with_context(|| show(&pods) + &show(&logs))
}

fn install(rig: &mut Rig, stored: &str) -> anyhow::Result<()> {
    rig.apply(&OPERATOR.replace("STORED", stored))?;
    rig.kubectl.run(&["rollout", "status", "-n", "kettles", "deployment/kettles", POD_LIMIT])?;
    rig.until(&format!("kettles to be stored as {stored}"), |rig| {
        let path = "jsonpath={.status.storedVersions[-1]}";
        Ok((rig.kubectl.run(&["get", DEFINITION, "-o", path])?.trim() == stored).then_some(()))
    })
}

fn make(kubectl: &Tool, name: &str, version: &str, litres: u32) -> anyhow::Result<String> {
    let spec = if version == "v1" {
        json!({"litres": litres})
    } else {
        json!({"millilitres": litres * 1000})
    };
    let kettle = json!({
        "apiVersion": format!("example.org/{version}"), "kind": "Kettle", "metadata": {"name": name}, "spec": spec,
    });
    kubectl.feed(&["create", "--raw", &path(version), "-f", "-"], &kettle.to_string())
}

fn path(version: &str) -> String {
    format!("/apis/example.org/{version}/namespaces/default/kettles")
}

fn it_begins(rig: &mut Rig) -> anyhow::Result<()> {
    install(rig, "v1")?;
    rig.apply("{apiVersion: example.org/v2, kind: Kettle, metadata: {name: first}, spec: {millilitres: 2000}}")?;
    for version in ["v1", "v2"] {
        for (litres, why) in [(0, "an empty kettle burns"), (10_001, "no kettle is that large")] {
            let refusal = make(&rig.kubectl, "wrong", version, litres).err().context(why)?;
            ensure!(format!("{refusal:#}").contains(why), "{refusal:#}");
        }
    }
    all_are_boiled(rig, &["first".to_owned()])?;
    let table = rig.kubectl.run(&["get", "kettles"])?;
    ensure!(table.split_whitespace().eq(["NAME", "BOILED", "first", "2"]), "{table}");
    let explained = rig.kubectl.run(&["explain", "kettle.spec"])?;
    ensure!(explained.contains("millilitres"), "{explained}");
    Ok(())
}

/// After three rotations, the original CA is no longer in the bundle.
fn it_renews_its_certificate(rig: &mut Rig) -> anyhow::Result<()> {
    let count = |rig: &Rig| {
        let asked = ["get", "secret", "-n", "kettles", "kettles", "-o", "jsonpath={.data.count}"];
        let count = STANDARD.decode(rig.kubectl.run(&asked)?.trim())?;
        anyhow::Ok(String::from_utf8(count)?.parse::<u32>()?)
    };
    let before = count(rig)?;
    let failed = under_writes(rig, "renewal", |rig| {
        rig.until("three certificates", |rig| Ok((count(rig)? >= before + 3).then_some(())))
    })?;
    ensure!(failed.is_empty(), "{failed:#?}");
    Ok(())
}

fn it_is_upgraded(rig: &mut Rig) -> anyhow::Result<()> {
    let failed = under_writes(rig, "operator", |rig| install(rig, "v2"))?;
    ensure!(failed.is_empty(), "{failed:#?}");
    Ok(())
}

/// In-flight writes to a stopping machine may fail, as for any kind. None may fail because a webhook was unreachable.
fn the_cluster_is_upgraded(rig: &mut Rig) -> anyhow::Result<()> {
    let image = OsImage::open(&image()?)?;
    rig.wait_blessed(&image.version()?.to_string())?;
    let next = NextVersion::after(&image)?;
    next.upload(rig, 2)?;
    let failed = under_writes(rig, "cluster", |rig| {
        next.ask(rig)?;
        let status = rig.follow_upgrade(rig.cluster.scale_timeout(UPGRADE_LIMIT), |_, _| Ok(()))?;
        ensure!(status["failed"].is_null(), "{status}");
        Ok(())
    })?;
    ensure!(failed.iter().all(|why| !why.contains("webhook")), "{failed:#?}");
    Ok(())
}

fn the_kind_ends(rig: &mut Rig) -> anyhow::Result<()> {
    let kettles = names(&rig.list(&path("v2"))?);
    let uid = ["get", DEFINITION, "--ignore-not-found", "-o", "jsonpath={.metadata.uid}"];
    let before = rig.kubectl.run(&uid)?;
    rig.kubectl.run(&["delete", DEFINITION, "--wait=false"])?;
    // The operator recreates the CRD at its next certificate rotation.
    rig.until("the kind to end", |rig| Ok((rig.kubectl.run(&uid)? != before).then_some(())))?;
    let farewells =
        names(&rig.list("/api/v1/namespaces/default/configmaps?labelSelector=farewell")?);
    ensure!(farewells == kettles, "{:?}", farewells.symmetric_difference(&kettles));
    println!("{} kettles have said farewell", kettles.len());
    Ok(())
}

fn names(objects: &[Value]) -> BTreeSet<String> {
    objects.iter().filter_map(|it| it["metadata"]["name"].as_str().map(str::to_owned)).collect()
}

/// Runs an action while Kettles are created, and waits until they are reconciled. Returns the errors of failed creations.
fn under_writes(
    rig: &mut Rig,
    prefix: &str,
    work: impl FnOnce(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<String>> {
    let (kubectl, (goes_on, end)) = (rig.kubectl.clone(), mpsc::channel::<()>());
    let (worked, written) = std::thread::scope(|scope| {
        let writing = scope.spawn(move || {
            let (mut made, mut failed) = (Vec::new(), Vec::new());
            let turns = (1..).take_while(|_| {
                end.recv_timeout(CREATE_INTERVAL) == Err(RecvTimeoutError::Timeout)
            });
            for (turn, version) in turns.zip(["v1", "v2"].into_iter().cycle()) {
                let name = format!("{prefix}-{turn}");
                match make(&kubectl, &name, version, turn) {
                    Ok(_) => made.push(name),
                    Err(error) => failed.push(format!("{error:#}")),
                }
            }
            (made, failed)
        });
        let worked = work(rig);
        drop(goes_on);
        (worked, writing.join())
    });
    worked?;
    let (made, failed) = written.ok().context("the writer has panicked")?;
    println!("{} of {} writes failed {failed:#?}", failed.len(), made.len() + failed.len());
    ensure!(!made.is_empty(), "nothing could be written");
    all_are_boiled(rig, &made)?;
    Ok(failed)
}

/// Checks that these Kettles exist, passed the webhooks, are reconciled, and agree in both API versions.
fn all_are_boiled(rig: &mut Rig, made: &[String]) -> anyhow::Result<()> {
    rig.until("all kettles to be boiled", |rig| {
        let (old, new) = (rig.list(&path("v1"))?, rig.list(&path("v2"))?);
        let there = names(&old);
        ensure!(there == names(&new) && made.iter().all(|name| there.contains(name)), "{there:?}");
        for (old, new) in old.iter().zip(&new) {
            let litres = old["spec"]["litres"].as_u64().context("no litres")?;
            ensure!(new["spec"] == json!({"millilitres": litres * 1000}), "{old} is not {new}");
            ensure!(
                old["status"]["boiled"] == litres && old["metadata"]["labels"]["seen"] == "yes",
                "{old}"
            );
        }
        Ok(Some(()))
    })
}
